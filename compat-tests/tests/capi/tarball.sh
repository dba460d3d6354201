#!/bin/sh
# Unpacks a release's tarball into the current directory, and uses it as an operator without Rust would:
#
#   unshare -m -n --pid --fork --kill-child --mount-proc sh tarball.sh RELEASE-DIR DEMO-SCRIPT
set -eux
unset LD_LIBRARY_PATH
ip link set lo up
(cd "$1" && sha256sum --check SHA256SUMS-*)
tar -xzf "$1"/dq-*-linux.tar.gz --strip-components 1
PATH=$PWD/bin:/usr/bin:/bin

for file in LICENSE-MIT LICENSE-APACHE LICENSE-THIRD-PARTY share/man/man1/dq-server.1.gz \
    share/bash-completion/completions/dq-server share/examples/dq-server.service share/examples/dq-volume@.service \
    share/examples/dq-mount@.service share/examples/dq-proxy.service share/examples/haproxy.cfg share/examples/keepalived.conf; do
    test -s "$file"
done
tar -tzf "$1"/dq-sqlite-*.tgz | grep -qx package/LICENSE-THIRD-PARTY
test "$(readelf --sections bin/dq-server | grep -c symtab)" = 0

"$2" dq-server

dq-server run --address 127.0.0.1:9001 --dir data &
export DQ_SERVER=127.0.0.1:9001
dq-server status --wait 60
dq-server exec --mount mounted -- sqlite3 mounted/app.db "CREATE TABLE t AS SELECT 6 AS n"
dq-server exec --preload stubs -- sqlite3 stubs/app.db "UPDATE t SET n = n * 7"
test "$(dq-server sql --database app.db "SELECT n FROM t")" = 42

cat >dqlite.c <<'C'
#include <dqlite.h>
int main(void) { return dqlite_version_number() == DQLITE_VERSION_NUMBER ? 0 : 1; }
C
sed 's/dqlite/cowsql/; s/DQLITE/COWSQL/' dqlite.c >cowsql.c
for name in dqlite cowsql; do
    cc -Iinclude $name.c -Llib -l$name -o version
    LD_LIBRARY_PATH=lib ./version
done
cc -Iinclude dqlite.c -Llib -l:libdqlite.so.0 -o version
LD_LIBRARY_PATH=lib ldd version | grep -q 'libdqlite.so.0 => lib/'
echo "the tarball works"
