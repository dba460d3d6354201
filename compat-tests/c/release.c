/*
 * Prints the version of the library that it is linked against, and the types with which NULL arrives from a BOOLEAN and
 * a DATETIME column.
 *
 *   release DIR     an empty directory for the node's data
 */
#include <dqlite.h>

#include "life.h"

static int type_of(int fd, const char *sql)
{
	unsigned char in[512];
	CHECK(statement(fd, QUERY_SQL, sql, in, sizeof in) == ROWS);
	return in[16] & 15;
}

int main(int argc, char **argv)
{
	unsigned char in[512];
	CHECK(argc == 2);
	root = argv[1];
	dqlite_node *n = new_node();
	CHECK_CODE(dqlite_node_set_bind_address(n, "@"), DQLITE_OK);
	CHECK_CODE(dqlite_node_start(n), DQLITE_OK);
	int fd = open_database(dqlite_node_get_bind_address(n), "db");
	const char *fill = "CREATE TABLE t (b BOOLEAN, d DATETIME); INSERT INTO t VALUES (NULL, NULL)";
	CHECK(statement(fd, EXEC_SQL, fill, in, sizeof in) == RESULT);
	printf("%d %.10s", dqlite_version_number(), dqlite_version_string);
	printf(" %d", type_of(fd, "SELECT b FROM t"));
	printf(" %d", type_of(fd, "SELECT d FROM t"));
	close(fd);
	dqlite_node_destroy(n);
	return 0;
}
