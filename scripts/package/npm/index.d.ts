/**
 * Registers dq's VFS with a driver, for the whole process. The name `file:NAME?vfs=dq` then opens a database of the cluster in DQ_SERVER.
 *
 * @param Driver `Database` of better-sqlite3, or `DatabaseSync` of node:sqlite. Each has its own copy of SQLite.
 */
export function register(Driver: new (path: string, options: object) => { loadExtension(path: string): unknown; close(): unknown }): void;
