/*
 * A node and the process around it: signals arrive at any time, the program's functions need deep stacks, names are
 * used again, and the process forks.
 *
 *   process DIR     an empty directory for the nodes' data
 */
#include <dqlite.h>

#include <signal.h>
#include <sys/time.h>
#include <sys/wait.h>

#include "life.h"

enum { DEEP = 5 << 20 };

static void on_alarm(int signal)
{
	(void)signal;
}

static void set_alarms(int microseconds)
{
	struct itimerval every = {{0, microseconds}, {0, microseconds}};
	CHECK(setitimer(ITIMER_REAL, &every, NULL) == 0);
}

static dqlite_server *new_server(const char *address, const char *join)
{
	dqlite_server *server;
	CHECK_CODE(dqlite_server_create(new_dir(), &server), 0);
	CHECK_CODE(dqlite_server_set_address(server, address), 0);
	if (join == NULL) {
		CHECK_CODE(dqlite_server_set_auto_bootstrap(server, true), 0);
	} else {
		CHECK_CODE(dqlite_server_set_auto_join(server, &join, 1), 0);
	}
	CHECK_CODE(dqlite_server_start(server), 0);
	return server;
}

/* Profilers send a signal each millisecond. Waiting for an answer goes on after it. */
static void signals_do_not_end_a_transfer(void)
{
	struct sigaction action = {.sa_handler = on_alarm, .sa_flags = SA_RESTART};
	dqlite_server *one, *two;
	int code;
	one = new_server("@process-one", NULL);
	CHECK(sigaction(SIGALRM, &action, NULL) == 0);
	set_alarms(1000);
	two = new_server("@process-two", "@process-one");
	code = dqlite_server_handover(one);
	set_alarms(0);
	CHECK_CODE(code, 0);
	dqlite_server_destroy(one);
	dqlite_server_destroy(two);
}

static volatile int calls;

/* Fails, after it has used most of a usual stack. */
static int connect_deeply(void *arg, const char *address, int *fd)
{
	volatile char large[DEEP];
	(void)arg, (void)address, (void)fd;
	for (size_t i = sizeof large; i > 0; i -= 1024) {
		large[i - 1] = 1;
	}
	calls++;
	return 1;
}

static void a_connect_function_has_the_stack_of_other_threads(void)
{
	dqlite_node_info members[] = {{1, "1"}, {2, "2"}};
	const char *dir = new_dir();
	for (int start = 0; start < 2; start++) {
		dqlite_node *n = new_node_at(1, "1", dir);
		CHECK_CODE(dqlite_node_set_bind_address(n, "@"), DQLITE_OK);
		CHECK_CODE(dqlite_node_set_connect_func(n, connect_deeply, NULL), DQLITE_OK);
		if (start == 1) {
			CHECK_CODE(dqlite_node_recover(n, members, 2), DQLITE_OK);
		}
		CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
		while (start == 1 && calls == 0) {
			usleep(10000);
		}
		dqlite_node_destroy(n);
	}
}

static int refuse(void *arg, const char *address, int *fd)
{
	(void)arg, (void)address, (void)fd;
	return 1;
}

/* With a connect function, the name stays open in between. */
static void a_name_can_be_used_again(void)
{
	const char *names[] = {"@node1", "@19001"};
	for (int i = 0; i < 8; i++) {
		dqlite_node *n = new_node();
		const char *name = names[i % 2];
		if (i >= 4) {
			CHECK_CODE(dqlite_node_set_connect_func(n, refuse, NULL), DQLITE_OK);
		}
		CHECK_CODE(dqlite_node_set_bind_address(n, name), DQLITE_OK);
		CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
		CHECK(ask(name, LEADER, 0, SERVER) == 1);
		CHECK_CODE(dqlite_node_stop(n), DQLITE_OK);
		dqlite_node_destroy(n);
		int fd = connect_to(name);
		CHECK((fd >= 0) == (i >= 4));
		if (fd >= 0) {
			close(fd);
		}
	}
}

/* Returns after the child has ended well. */
static void wait_for(pid_t child)
{
	int status;
	CHECK(waitpid(child, &status, 0) == child);
	CHECK(WIFEXITED(status) && WEXITSTATUS(status) == 0);
}

/* As interpreters do that clean up in every process. */
static void a_forked_process_can_destroy_its_copies(void)
{
	dqlite_node *n = new_node();
	dqlite_server *server = new_server("@process-forked", NULL);
	pid_t child;
	CHECK_CODE(dqlite_node_set_bind_address(n, "@"), DQLITE_OK);
	CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
	child = fork();
	CHECK(child >= 0);
	if (child == 0) {
		/* Ends a process that hangs. */
		signal(SIGALRM, SIG_DFL);
		alarm(60);
		CHECK_CODE(dqlite_node_stop(n), DQLITE_MISUSE);
		CHECK(strstr(dqlite_node_errmsg(n), "which started it") != NULL);
		CHECK_CODE(dqlite_server_stop(server), DQLITE_MISUSE);
		dqlite_node_destroy(n);
		dqlite_server_destroy(server);
		_exit(0);
	}
	wait_for(child);
	CHECK(ask(dqlite_node_get_bind_address(n), LEADER, 0, SERVER) == 1);
	dqlite_node_destroy(n);
	dqlite_server_destroy(server);
}

/* The child has copies of the sockets and of the directory's lock for as long as it lives. */
static void a_forked_process_keeps_nothing_of_a_stopped_node(void)
{
	const char *dir = new_dir();
	dqlite_node *n = new_node_at(1, "1", dir);
	struct timeval patience = {60, 0};
	char address[64], byte;
	int ends[2], client;
	pid_t child;
	CHECK_CODE(dqlite_node_set_bind_address(n, "127.0.0.1:0"), DQLITE_OK);
	CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
	snprintf(address, sizeof address, "%s", dqlite_node_get_bind_address(n));
	client = connect_to(address);
	CHECK(setsockopt(client, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience) == 0);
	/* Connections are accepted in their order. */
	CHECK(ask(address, LEADER, 0, SERVER) == 1);
	CHECK(pipe(ends) == 0);
	child = fork();
	CHECK(child >= 0);
	if (child == 0) {
		close(ends[1]);
		_exit(read(ends[0], &byte, 1) != 0);
	}
	dqlite_node_destroy(n);
	CHECK(read(client, &byte, 1) == 0);
	CHECK(connect_to(address) < 0);
	n = new_node_at(1, "1", dir);
	CHECK_CODE(dqlite_node_set_bind_address(n, address), DQLITE_OK);
	CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
	CHECK(ask(address, LEADER, 0, SERVER) == 1);
	dqlite_node_destroy(n);
	close(client);
	close(ends[0]);
	close(ends[1]);
	wait_for(child);
}

/* A daemon makes its node, and starts it in the background. */
static void a_node_can_be_started_by_a_forked_process(void)
{
	dqlite_node *n = new_node();
	pid_t child;
	CHECK_CODE(dqlite_node_set_bind_address(n, "@"), DQLITE_OK);
	child = fork();
	CHECK(child >= 0);
	if (child == 0) {
		signal(SIGALRM, SIG_DFL);
		alarm(60);
		CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
		CHECK(ask(dqlite_node_get_bind_address(n), LEADER, 0, SERVER) == 1);
		dqlite_node_destroy(n);
		_exit(0);
	}
	wait_for(child);
	dqlite_node_destroy(n);
}

int main(int argc, char **argv)
{
	CHECK(argc == 2);
	root = argv[1];
	/* Before any thread starts. */
	a_node_can_be_started_by_a_forked_process();
	signals_do_not_end_a_transfer();
	a_connect_function_has_the_stack_of_other_threads();
	a_name_can_be_used_again();
	a_forked_process_can_destroy_its_copies();
	a_forked_process_keeps_nothing_of_a_stopped_node();
	return 0;
}
