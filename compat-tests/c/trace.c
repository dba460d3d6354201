/*
 * dqlite_server_register_trace_callback: what the callback gets, and what the application may do around it.
 *
 *   trace DIR     an empty directory for the servers' data
 */
#include <dqlite.h>

#include <pthread.h>
#include <stdatomic.h>
#include <sys/wait.h>

#include "life.h"

enum { FAILED, FOLLOWS, CAMPAIGNS, LEADS };

#define WAIT_FOR(condition) \
	for (double end_ = now() + TIMEOUT; !(condition); usleep(2000)) CHECK(now() < end_)

/* A server, and what its callback has seen. */
struct watched {
	dqlite_server *server;
	char dir[512], address[64];
	pthread_mutex_t lock;
	struct dqlite_trace last;
	atomic_int calls, returns;
	/* The callback does not return while this is set. */
	atomic_bool is_held;
	/* The callback runs this once, before it returns. */
	void (*_Atomic action)(struct watched *);
};

static void record(void *data, const struct dqlite_trace *trace)
{
	struct watched *w = data;
	CHECK(w->calls == w->returns);
	CHECK(trace->last_applied <= trace->commit_index && trace->last_applied <= trace->last_stored);
	pthread_mutex_lock(&w->lock);
	w->last = *trace;
	w->calls++;
	pthread_mutex_unlock(&w->lock);
	WAIT_FOR(!w->is_held);
	void (*action)(struct watched *) = atomic_exchange(&w->action, nullptr);
	if (action != nullptr) {
		action(w);
	}
	w->returns++;
}

static struct dqlite_trace last(struct watched *w)
{
	pthread_mutex_lock(&w->lock);
	struct dqlite_trace trace = w->last;
	pthread_mutex_unlock(&w->lock);
	return trace;
}

static void create(struct watched *w, const char *join)
{
	static int count;
	snprintf(w->dir, sizeof w->dir, "%s", new_dir());
	snprintf(w->address, sizeof w->address, "@trace-%d-%d", (int)getpid(), count++);
	CHECK_CODE(dqlite_server_create(w->dir, &w->server), 0);
	CHECK_CODE(dqlite_server_set_address(w->server, w->address), 0);
	CHECK_CODE(dqlite_server_set_auto_bootstrap(w->server, join == nullptr), 0);
	CHECK_CODE(dqlite_server_set_auto_join(w->server, &join, join != nullptr), 0);
}

static void watch(struct watched *w)
{
	dqlite_server_register_trace_callback(w->server, record, w);
}

static void start_watched(struct watched *w, const char *join)
{
	create(w, join);
	watch(w);
	CHECK_CODE(dqlite_server_start(w->server), 0);
}

/* Commits one log entry for each of `count` writes. */
static void write_to(struct watched *w, int count)
{
	unsigned char in[512];
	int fd = open_database(w->address, "db");
	CHECK(fd >= 0);
	for (int i = 0; i < count; i++) {
		char sql[64];
		static int version;
		snprintf(sql, sizeof sql, "PRAGMA user_version = %d", ++version);
		CHECK(statement(fd, EXEC_SQL, sql, in, sizeof in) == RESULT);
	}
	close(fd);
}

static bool has_applied(struct watched *w, uint64_t index)
{
	struct dqlite_trace t = last(w);
	return t.last_applied >= index && t.last_stored >= index && t.commit_index >= index;
}

static void indexes_follow_the_writes(void)
{
	struct watched w = {};
	create(&w, nullptr);
	CHECK_CODE(dqlite_server_start(w.server), 0);
	watch(&w);
	WAIT_FOR(w.calls > 0);
	struct dqlite_trace first = last(&w);
	dqlite_node_id id = dqlite_server_get_id(w.server);
	CHECK(first.state == LEADS && first.term > 0 && first.known_leader_id == id && first.voted_for == id);
	write_to(&w, 10);
	WAIT_FOR(has_applied(&w, first.last_stored + 10));

	/* Requests that change nothing are not reported. Each write changes at most the three indexes. */
	int calls = w.calls;
	uint64_t index = last(&w).last_applied;
	for (int i = 0; i < 200; i++) {
		CHECK(ask(w.address, LEADER, 0, SERVER) == id);
	}
	write_to(&w, 1);
	WAIT_FOR(has_applied(&w, index + 1));
	CHECK(w.calls - calls <= 3 * (int)(last(&w).last_stored - index));

	/* The callback outlasts a restart, in which a sole voter begins a new term. */
	CHECK_CODE(dqlite_server_stop(w.server), 0);
	CHECK(threads_beside_this_one() == 0);
	CHECK_CODE(dqlite_server_start(w.server), 0);
	WAIT_FOR(last(&w).term > first.term);
	dqlite_server_destroy(w.server);
}

static int voters(struct watched *leader)
{
	unsigned char out[8], in[4096];
	int count = 0, fd = open_database(leader->address, "db");
	CHECK(fd >= 0);
	put_word(out, 1);
	CHECK(request(fd, CLUSTER, out, 8, in, sizeof in) == SERVERS);
	const unsigned char *at = in + 8;
	for (uint64_t i = 0; i < get_word(in); i++) {
		at += 8 + (strlen((const char *)at + 8) + 8) / 8 * 8;
		count += get_word(at) == 0;
		at += 8;
	}
	close(fd);
	return count;
}

static bool follows(struct watched *w, struct watched *leader)
{
	struct dqlite_trace own = last(w), other = last(leader);
	return own.state == FOLLOWS && other.state == LEADS && own.term == other.term &&
	       own.known_leader_id == dqlite_server_get_id(leader->server);
}

static void elections_are_reported(void)
{
	struct watched w[3] = {};
	for (int i = 0; i < 3; i++) {
		start_watched(&w[i], i == 0 ? nullptr : w[0].address);
	}
	WAIT_FOR(voters(&w[0]) == 3);
	uint64_t index = last(&w[0]).last_stored;
	write_to(&w[0], 5);
	WAIT_FOR(follows(&w[1], &w[0]) && follows(&w[2], &w[0]));
	WAIT_FOR(has_applied(&w[1], index + 5) && has_applied(&w[2], index + 5));

	uint64_t term = last(&w[0]).term;
	dqlite_server_destroy(w[0].server);
	WAIT_FOR(follows(&w[1], &w[2]) || follows(&w[2], &w[1]));
	int leader = last(&w[1]).state == LEADS ? 1 : 2;
	struct watched *other = &w[3 - leader];
	CHECK(last(other).term > term && last(other).voted_for == dqlite_server_get_id(w[leader].server));

	/* The last one cannot win. */
	dqlite_server_destroy(w[leader].server);
	WAIT_FOR(last(other).state == CAMPAIGNS);
	CHECK(last(other).known_leader_id == 0);
	dqlite_server_destroy(other->server);
}

static void a_failed_node_is_reported(void)
{
	struct watched w = {};
	start_watched(&w, nullptr);
	WAIT_FOR(last(&w).state == LEADS);
	/* These are in the way when the open segment is closed. */
	for (int first = 2; first < 6; first++) {
		for (int end = first; end < 20; end++) {
			char path[600];
			snprintf(path, sizeof path, "%s/%016d-%016d", w.dir, first, end);
			CHECK(mkdir(path, 0700) == 0);
		}
	}
	unsigned char out[256] = {};
	const char *fill = "CREATE TABLE a AS SELECT zeroblob(9000000); CREATE TABLE b AS SELECT zeroblob(9000000)";
	int fd = open_database(w.address, "db");
	send_request(fd, EXEC_SQL, out, 8 + put_text(out + 8, fill));
	WAIT_FOR(last(&w).state == FAILED);
	CHECK(last(&w).term > 0 && last(&w).known_leader_id == 0);
	close(fd);
	dqlite_server_destroy(w.server);
}

static void a_blocked_callback_does_not_delay_the_node(void)
{
	struct watched w = {.is_held = true};
	start_watched(&w, nullptr);
	WAIT_FOR(w.calls == 1);
	uint64_t index = last(&w).last_stored;
	write_to(&w, 100);
	CHECK(w.calls == 1);
	w.is_held = false;
	WAIT_FOR(has_applied(&w, index + 100));
	/* It has skipped the indexes in between. The states of the last write may have come after the release. */
	CHECK(w.calls <= 5);
	dqlite_server_destroy(w.server);
}

static void remove_callback(struct watched *w)
{
	dqlite_server_register_trace_callback(w->server, nullptr, w);
}

static struct watched successor;

static void replace_callback(struct watched *w)
{
	dqlite_server_register_trace_callback(w->server, record, &successor);
}

static void stop(struct watched *w)
{
	CHECK_CODE(dqlite_server_stop(w->server), 0);
}

static void destroy(struct watched *w)
{
	dqlite_server_destroy(w->server);
}

static void (*const endings[])(struct watched *) = {remove_callback, replace_callback, stop, destroy};

/* Checks that the callback gets no further call, although its node goes on or has further states waiting. */
static void check_ended(struct watched *w, void (*ending)(struct watched *))
{
	int calls = w->calls;
	CHECK(w->returns == calls);
	if (ending == remove_callback || ending == replace_callback) {
		write_to(w, 3);
	}
	if (ending == replace_callback) {
		WAIT_FOR(has_applied(&successor, last(w).last_stored + 3));
	}
	if (ending != destroy) {
		destroy(w);
	}
	CHECK(threads_beside_this_one() == 0);
	CHECK(w->calls == calls);
	successor.last = (struct dqlite_trace){};
}

/* Starts a server whose callback is held in its first call, with further states waiting. */
static void start_held(struct watched *w)
{
	w->is_held = true;
	start_watched(w, nullptr);
	WAIT_FOR(w->calls == 1);
	write_to(w, 3);
}

/* Takes the server's lock. The pause gives the main thread time to begin its call, and to return from it too early. */
static void use_server(struct watched *w)
{
	usleep(300000);
	CHECK(dqlite_server_get_id(w->server) != 0);
	dqlite_server_set_auto_join(w->server, nullptr, 0);
}

static void only_stop_and_destroy_wait_for_the_call_in_progress(void)
{
	for (size_t i = 0; i < sizeof endings / sizeof *endings; i++) {
		bool waits = endings[i] == stop || endings[i] == destroy;
		struct watched w = {.action = use_server};
		start_held(&w);
		/* A callback that stays held is like one that needs a lock of the caller's. */
		w.is_held = !waits;
		endings[i](&w);
		if (!waits) {
			w.is_held = false;
			WAIT_FOR(w.returns == 1);
		}
		check_ended(&w, endings[i]);
	}
}

static void *stop_in_thread(void *w)
{
	stop(w);
	return nullptr;
}

static void removal_does_not_wait_while_another_thread_stops_the_server(void)
{
	struct watched w = {};
	start_held(&w);
	pthread_t stopper;
	CHECK(pthread_create(&stopper, nullptr, stop_in_thread, &w) == 0);
	/* This is refused while the server runs. */
	WAIT_FOR(dqlite_server_set_auto_bootstrap(w.server, true) == 0);
	remove_callback(&w);
	w.is_held = false;
	CHECK(pthread_join(stopper, nullptr) == 0);
	check_ended(&w, stop);
}

static void a_callback_may_end_itself(void)
{
	for (size_t i = 0; i < sizeof endings / sizeof *endings; i++) {
		struct watched w = {.action = endings[i]};
		start_held(&w);
		w.is_held = false;
		WAIT_FOR(w.returns > 0);
		check_ended(&w, endings[i]);
		CHECK(w.calls == 1);
	}
}

static void register_again(struct watched *w)
{
	usleep(300000);
	watch(w);
	w->action = register_again;
}

static void a_callback_cannot_outlive_its_server(void)
{
	struct watched w = {.action = register_again};
	start_held(&w);
	w.is_held = false;
	destroy(&w);
	check_ended(&w, destroy);
}

static void check_child(pid_t child)
{
	int status;
	CHECK(child > 0 && waitpid(child, &status, 0) == child && status == 0);
}

/* The child returns from the callback, and ends because that was its only thread. */
static void fork_and_return(struct watched *)
{
	pid_t child = fork();
	if (child == 0) {
		alarm(TIMEOUT);
	} else {
		check_child(child);
	}
}

static void forks_are_harmless(void)
{
	struct watched w = {};
	create(&w, nullptr);
	watch(&w);

	/* A daemon forks before the start. */
	pid_t child = fork();
	if (child == 0) {
		CHECK_CODE(dqlite_server_start(w.server), 0);
		WAIT_FOR(last(&w).state == LEADS);
		destroy(&w);
		_exit(0);
	}
	check_child(child);

	/* This child has a copy of a call in progress, which will never end there. */
	w.is_held = true;
	CHECK_CODE(dqlite_server_start(w.server), 0);
	WAIT_FOR(w.calls == 1);
	child = fork();
	if (child == 0) {
		alarm(TIMEOUT);
		remove_callback(&w);
		CHECK_CODE(dqlite_server_stop(w.server), DQLITE_MISUSE);
		destroy(&w);
		_exit(0);
	}
	check_child(child);

	w.action = fork_and_return;
	w.is_held = false;
	WAIT_FOR(w.returns > 0);
	destroy(&w);
}

static void servers_that_do_not_run_report_nothing(void)
{
	struct watched w = {};
	dqlite_server_register_trace_callback(nullptr, record, &w);
	dqlite_server_register_trace_callback(nullptr, nullptr, nullptr);
	create(&w, "@trace-nobody");
	remove_callback(&w);
	watch(&w);
	CHECK(threads_beside_this_one() == 0 && w.calls == 0);
	CHECK_CODE(dqlite_server_start(w.server), DQLITE_ERROR);
	int calls = w.calls;
	CHECK(w.returns == calls);
	CHECK(threads_beside_this_one() == 0 && w.calls == calls);
	destroy(&w);
}

int main(int argc, char **argv)
{
	CHECK(argc == 2);
	root = argv[1];
	static_assert(sizeof(struct dqlite_trace) == 56);
	/* A deadlock inside the library would reach no other deadline. */
	alarm(4 * TIMEOUT);
	servers_that_do_not_run_report_nothing();
	indexes_follow_the_writes();
	a_blocked_callback_does_not_delay_the_node();
	only_stop_and_destroy_wait_for_the_call_in_progress();
	removal_does_not_wait_while_another_thread_stops_the_server();
	a_callback_may_end_itself();
	a_callback_cannot_outlive_its_server();
	forks_are_harmless();
	a_failed_node_is_reported();
	elections_are_reported();
	CHECK(threads_beside_this_one() == 0);
	return 0;
}
