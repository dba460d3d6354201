/*
 * The C API of dqlite 1.18.8, as implemented by the dq project's libdqlite.so.1.
 *
 * These rules apply to all functions:
 *
 * - Node and server pointers come from the matching create function and must not be used after the
 *   matching destroy function. Functions may be called from any thread; calls on one object are
 *   serialised. A reentrant call on the same object and thread returns DQLITE_MISUSE, except that a
 *   connect function may use its node during a handover.
 * - Strings are NUL-terminated UTF-8 and are copied during the call. Returned strings belong to the
 *   object.
 * - Functions that return int return DQLITE_OK or an error code, in which case dqlite_node_errmsg
 *   describes the error. Misusing a node never aborts the process.
 */
#ifndef DQLITE_H
#define DQLITE_H

#include <sqlite3.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#ifndef DQLITE_API
#if defined(__GNUC__)
#define DQLITE_API __attribute__((visibility("default")))
#else
#define DQLITE_API
#endif
#endif

/* Marks APIs that may change in any release. */
#define DQLITE_EXPERIMENTAL

#ifndef DQLITE_VISIBLE_TO_TESTS
#define DQLITE_VISIBLE_TO_TESTS DQLITE_API
#endif

#ifdef __cplusplus
extern "C" {
#endif

#define DQLITE_VERSION_MAJOR 1
#define DQLITE_VERSION_MINOR 18
#define DQLITE_VERSION_RELEASE 8
#define DQLITE_VERSION_NUMBER \
	(DQLITE_VERSION_MAJOR * 10000 + DQLITE_VERSION_MINOR * 100 + DQLITE_VERSION_RELEASE)

/* Extra result codes for clients: the statement was not executed, or may have been. */
#define SQLITE_IOERR_NOT_LEADER (SQLITE_IOERR | (40 << 8))
#define SQLITE_IOERR_LEADERSHIP_LOST (SQLITE_IOERR | (41 << 8))

/* Return codes. */
enum {
	DQLITE_OK = 0,
	DQLITE_ERROR = 1,  /* the operation failed */
	DQLITE_MISUSE = 2, /* invalid arguments, or not allowed in this state */
	DQLITE_NOMEM = 3   /* out of memory */
};

/* The DQLITE_VERSION_NUMBER of the loaded library, and its full version string. */
DQLITE_API int dqlite_version_number(void);
DQLITE_API extern const char *dqlite_version_string;

/* A node ID. Never 0. */
typedef unsigned long long dqlite_node_id;

/* Generates an ID from the node's address and the current time. */
DQLITE_API dqlite_node_id dqlite_generate_node_id(const char *address);

/* ---------------------------------------------------------------------------------------------- */
/* Nodes                                                                                          */

typedef struct dqlite_node dqlite_node;

/*
 * Creates a node that keeps its state in data_dir, which must exist. The ID and address must be the
 * same on every start. If the directory is empty, ID 1 (or go-dqlite's bootstrap ID) bootstraps a
 * new cluster. The address is advertised to clients and other nodes, and can be any string that
 * their connect functions understand.
 *
 * *n is set even if this fails, and must be destroyed. It is NULL only when out of memory;
 * dqlite_node_errmsg and dqlite_node_destroy accept that.
 */
DQLITE_API int dqlite_node_create(dqlite_node_id id,
				  const char *address,
				  const char *data_dir,
				  dqlite_node **n);

/*
 * Stops the node if it is running, waits for all calls to the connect function to return, and frees
 * it. Once a node has started, a forked child cannot use its copy: this function does nothing
 * there, and the others return DQLITE_MISUSE. The child keeps an abstract address in use until it
 * exits or calls exec.
 */
DQLITE_API void dqlite_node_destroy(dqlite_node *n);

/* Returns the last error message, or an empty string. Valid until the node is destroyed. */
DQLITE_API const char *dqlite_node_errmsg(dqlite_node *n);

/*
 * Binds an address immediately. The node accepts connections on it once started. The forms are:
 *
 *   1.2.3.4   1.2.3.4:9000   ::1   [::1]:9000   [fe80::1%eth0]:9000   @name   @
 *
 * The default port is 8080, and port 0 lets the kernel choose. '@' selects a Unix socket in the
 * abstract namespace, which serves only this process; the kernel chooses the name if none is given.
 * Any earlier binding is released. Call before starting the node.
 */
DQLITE_API int dqlite_node_set_bind_address(dqlite_node *n, const char *address);

/* Returns the bound address with its actual port or name, or NULL. Valid until the next bind. */
DQLITE_API const char *dqlite_node_get_bind_address(dqlite_node *n);

/*
 * Sets the function that connects to a node, including this one, given its address. The function
 * blocks until it has a TCP or Unix stream socket, stores it in *fd and returns 0, or returns
 * non-zero on failure. The library takes ownership of the socket. The function may be called
 * concurrently from any thread until dqlite_node_destroy returns. Call before starting the node.
 */
DQLITE_API int dqlite_node_set_connect_func(dqlite_node *n,
					    int (*f)(void *arg, const char *address, int *fd),
					    void *arg);

/*
 * Sets the one-way network latency, from 1 ms to an hour. The heartbeat interval is 1.5 times the
 * latency and the election timeout 15 times. Use the same value on all nodes. Call before starting
 * the node.
 */
DQLITE_API int dqlite_node_set_network_latency_ms(dqlite_node *n, unsigned milliseconds);

/* Deprecated: like dqlite_node_set_network_latency_ms, in nanoseconds. */
DQLITE_API int dqlite_node_set_network_latency(dqlite_node *n, unsigned long long nanoseconds);

/* Sets a number shared by nodes that are likely to fail together. May be called at any time. */
DQLITE_API int dqlite_node_set_failure_domain(dqlite_node *n, unsigned long long code);

enum {
	DQLITE_SNAPSHOT_TRAILING_STATIC = 0,
	DQLITE_SNAPSHOT_TRAILING_DYNAMIC = 1
};

/*
 * Takes a snapshot every snapshot_threshold log entries and keeps snapshot_trailing entries after
 * it, which must be at least 4 and at least the threshold. The dynamic strategy keeps as many of
 * those as fit in the size of the snapshot, but no fewer than the threshold, up to 64 MiB. Call
 * before starting the node. Without this call, snapshots follow the size of the log.
 */
DQLITE_API int dqlite_node_set_snapshot_params_v2(dqlite_node *n,
						  unsigned snapshot_threshold,
						  unsigned snapshot_trailing,
						  int trailing_strategy);

/* Deprecated: the same with DQLITE_SNAPSHOT_TRAILING_STATIC. */
DQLITE_API int dqlite_node_set_snapshot_params(dqlite_node *n,
					       unsigned snapshot_threshold,
					       unsigned snapshot_trailing);

/*
 * Accepts a power of two from 512 to 262144 bytes, but has no effect. Call before starting the
 * node.
 */
DQLITE_API int dqlite_node_set_block_size(dqlite_node *n, size_t size);

/*
 * Kept databases on disk in dqlite 1.13 to 1.18.2. It has no effect here, and exists only so that
 * applications still link. Call before starting the node.
 */
DQLITE_API int dqlite_node_enable_disk_mode(dqlite_node *n);

/*
 * Set the number of voters (default 3) and standbys (default 0) that role management maintains.
 * Call before starting the node.
 */
DQLITE_API int dqlite_node_set_target_voters(dqlite_node *n, int voters);
DQLITE_API int dqlite_node_set_target_standbys(dqlite_node *n, int standbys);

/* Lets the leader promote and demote cluster members. Call before starting the node. */
DQLITE_API int dqlite_node_enable_role_management(dqlite_node *n);

/*
 * Sets the number of threads for long statements, at most 64; 0 selects the default. Call before
 * starting the node.
 */
DQLITE_API int dqlite_node_set_pool_thread_count(dqlite_node *n, unsigned thread_count);

/*
 * Sets whether corrupt files at the end of the log are set aside on startup, which may lose
 * transactions. If not, the start fails. Enabled by default.
 */
DQLITE_API int dqlite_node_set_auto_recovery(dqlite_node *n, bool enabled);

/* Sets whether snapshots are compressed. Enabled by default. */
DQLITE_API int dqlite_node_set_snapshot_compression(dqlite_node *n, bool enabled);

/*
 * Sets how long a write waits for another connection's open transaction (default 5000 ms). May be
 * called at any time.
 */
DQLITE_API int dqlite_node_set_busy_timeout(dqlite_node *n, unsigned msecs);

/*
 * Starts the node on the bound address. When this returns 0, the node accepts connections, and is
 * the leader if it is the only voter. A node can be started only once; to restart, create a new
 * one.
 */
DQLITE_API int dqlite_node_start(dqlite_node *n);

/*
 * Prepares a running node for shutdown by transferring its leadership to another voter, then its
 * vote to a non-voter. Returns 0 if everything was handed over. The node can be stopped either way.
 * A node that does not list itself as a voter returns 0 at once, even if an earlier call failed to
 * commit its demotion.
 */
DQLITE_API int dqlite_node_handover(dqlite_node *n);

/*
 * Stops the node: interrupts statements, closes connections and releases the address. It waits for
 * neither statements nor the connect function. If the node has a connect function and an abstract
 * name that the application gave it, connections to that name are accepted and closed until another
 * node of this process binds it, because go-dqlite's app panics if they are refused. Names that end
 * in "dqlite-" or "cowsql-" and a number are released.
 */
DQLITE_API int dqlite_node_stop(dqlite_node *n);

/* A member of a cluster. */
struct dqlite_node_info
{
	dqlite_node_id id;
	const char *address;
};
typedef struct dqlite_node_info dqlite_node_info;

/* A member with a role: 0 voter, 1 standby, 2 spare. Later versions may append non-zero fields. */
struct dqlite_node_info_ext
{
	uint64_t size;    /* of this structure */
	uint64_t id;      /* a dqlite_node_id */
	uint64_t address; /* a const char * */
	uint64_t dqlite_role;
};
typedef struct dqlite_node_info_ext dqlite_node_info_ext;
#define DQLITE_NODE_INFO_EXT_SZ_ORIG 32U

/*
 * Recovers a cluster that has permanently lost a majority of its voters. Stop all nodes and find
 * the one with the most recent log (dqlite_node_describe_last_entry: highest term, then highest
 * index). Call this on it with the surviving members, copy its directory over those of the others,
 * and start them. A node that was not stopped, or did not get the copy, causes a split brain.
 */
DQLITE_API int dqlite_node_recover_ext(dqlite_node *n, dqlite_node_info_ext infos[], int n_info);

/* Deprecated: the same, with every member a voter. */
DQLITE_API int dqlite_node_recover(dqlite_node *n, dqlite_node_info infos[], int n_info);

/* Returns the index and term of the last log entry, or zeros. The node must not be running.
 * The entry of `dq-server recover` counts with the term of the one before it. */
DQLITE_API int dqlite_node_describe_last_entry(dqlite_node *n,
					       uint64_t *last_entry_index,
					       uint64_t *last_entry_term);

/* ---------------------------------------------------------------------------------------------- */
/* Servers: nodes that persist their identity and cluster membership. Experimental.               */

DQLITE_EXPERIMENTAL typedef struct dqlite_server dqlite_server;

/* As for dqlite_node_set_connect_func. */
DQLITE_EXPERIMENTAL typedef int (*dqlite_connect_func)(void *arg, const char *addr, int *fd);

/* Those of the following that return int return 0 on success and non-zero on failure. */

/* Creates a server that keeps its state in the existing directory at path. Destroy it after use. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_create(const char *path, dqlite_server **server);

/* Sets the advertised address. Used on the first start only; later starts use the stored one. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_set_address(dqlite_server *server,
							     const char *address);

/* Sets whether this server bootstraps the cluster on its first start. Exactly one must. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_set_auto_bootstrap(dqlite_server *server, bool on);

/* Adds n addresses of servers through which this one joins on its first start. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_set_auto_join(dqlite_server *server,
							       const char *const *addrs,
							       unsigned n);

/* Sets the address to listen on, if not the advertised one. See dqlite_node_set_bind_address. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_set_bind_address(dqlite_server *server,
								  const char *addr);

/* Sets the function that connects to other servers. See dqlite_node_set_connect_func. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_set_connect_func(dqlite_server *server,
								  dqlite_connect_func f,
								  void *arg);

/* A server's Raft state. */
struct dqlite_trace
{
	uint64_t state;           /* 0 failed, 1 follower, 2 candidate, 3 leader */
	uint64_t term;
	uint64_t last_stored;     /* the last log entry that is on this server's disk */
	uint64_t commit_index;    /* the last entry that it knows to be committed */
	uint64_t last_applied;    /* the last stored entry that its databases include */
	uint64_t known_leader_id; /* 0 if it knows no leader */
	uint64_t voted_for;       /* in this term; 0 if it has not voted */
};

/* The trace is valid only during the call. */
typedef void (*dqlite_trace_cb)(void *data, const struct dqlite_trace *trace);

/*
 * Sets or replaces the server's trace callback, or removes it if cb is NULL. May be called at any
 * time. While the server runs, the callback gets its current state, and then each change.
 *
 * The calls come one at a time from a thread of the library, and do not delay the server. A
 * callback that falls behind gets only the newest of the states that differ in nothing but their
 * indexes, and at most the last 1024 states. It may call this library, even to destroy the server.
 *
 * This function, dqlite_server_stop and dqlite_server_destroy drop the states that are waiting. Only
 * the last two wait for a call in progress, unless they are called from it, so free the data after
 * one of those. A stopped server keeps its callback for the next start.
 */
DQLITE_API DQLITE_EXPERIMENTAL void dqlite_server_register_trace_callback(dqlite_server *server,
									  dqlite_trace_cb cb,
									  void *data);

/*
 * Starts the server. On the first start, it has joined the cluster when this returns 0. On later
 * starts it finds the others in the background.
 */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_start(dqlite_server *server);

/* Returns the server's ID, or 0 before the first start. */
DQLITE_API DQLITE_EXPERIMENTAL dqlite_node_id dqlite_server_get_id(dqlite_server *server);

/* See dqlite_node_handover. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_handover(dqlite_server *server);

/* Stops the server, which can be started again. */
DQLITE_API DQLITE_EXPERIMENTAL int dqlite_server_stop(dqlite_server *server);

/* Stops the server if it is running, and frees it. */
DQLITE_API DQLITE_EXPERIMENTAL void dqlite_server_destroy(dqlite_server *server);

/* Deprecated and unused. */
struct dqlite_buffer
{
	void *base;
	size_t len;
};

/* ---------------------------------------------------------------------------------------------- */
/* Extensions that C dqlite does not have                                                         */

/* Defined if the library has these extensions. */
#define DQX_VERSION 1

/*
 * Sets the weight that the node reports until a client changes it. Role management prefers nodes
 * with a lower weight. Call before starting the node.
 */
DQLITE_API int dqx_node_set_weight(dqlite_node *n, unsigned long long weight);

/*
 * Sets an SQLite extension, such as functions or virtual tables, for all of the node's connections,
 * or NULL for none. init is the entry point of a loadable extension, and must call SQLite through
 * the table it is given, as code that includes sqlite3ext.h does. It may be called concurrently
 * from any thread until the node is destroyed. Every node in the cluster needs the extension, since
 * any of them may become leader. Call before starting the node.
 */
struct sqlite3_api_routines;
DQLITE_API int dqx_node_set_extension_init(dqlite_node *n,
					   int (*init)(sqlite3 *db,
						       char **error,
						       const struct sqlite3_api_routines *api));

/*
 * Sends the library's log messages at or above a level to a callback, or removes the callback if it
 * is NULL. The levels are 1 (debug), 2 (info), 3 (warning) and 4 (error). The callback may be
 * called concurrently from any thread, and must not call this library. When this returns, no call
 * to the previous callback is in flight. Returns DQLITE_MISUSE for an invalid level. Without a
 * callback, warnings and errors go to standard error. The error that stops a node always does.
 */
DQLITE_API int dqx_set_log_func(
    void (*f)(void *arg, int level, const char *target, const char *message), void *arg, int level);

#ifdef __cplusplus
}
#endif

#endif /* DQLITE_H */
