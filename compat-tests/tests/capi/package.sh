#!/bin/sh
# Installs our packages in place of Debian's, and runs Debian's programs on them. All of it in a copy of
# the file system that is gone afterwards, and in a network without others: run as
#
#   unshare -m -n --pid --fork --kill-child sh package.sh DIR PACKAGE...     DIR: empty, on a real file system
#
# Prints "installed" at the end if all is well.
set -eu
dir=$1
shift
mount --make-rprivate /
mount -t tmpfs none "$dir"
mkdir "$dir/upper" "$dir/work" "$dir/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/upper,workdir=$dir/work" "$dir/root"
mount -t proc proc "$dir/root/proc"
mount --rbind /dev "$dir/root/dev"
mount -t tmpfs none "$dir/root/tmp"
for package in "$@"; do
    cp "$package" "$dir/root/tmp/"
done
ip link set lo up
exec chroot "$dir/root" sh -eu -c '
export DEBIAN_FRONTEND=noninteractive LC_ALL=C
cd /
unset LD_LIBRARY_PATH
echo "#!/bin/sh
exit 101" >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
# Otherwise each installation updates the index of all manual pages.
rm -f /var/lib/man-db/auto-update

# The library for Incus satisfies its dependency, and leaves C dqlite in place.
apt-get install -q -y /tmp/libcowsql0-dq_*.deb
apt-get satisfy -q -y --no-remove "libcowsql0 (>= 1.15)"
dpkg -S /usr/lib/*/libcowsql.so.0 | grep -q ^libcowsql0-dq
dpkg -S /usr/lib/*/libdqlite.so.0 | grep -q ^libdqlite0:

# So does the new soname, whose results differ.
apt-get install -q -y /tmp/libdqlite1-dq_*.deb
apt-get satisfy -q -y --no-remove "libdqlite1 (>= 1.18.8)"
dpkg -S /usr/lib/*/libdqlite.so.1 | grep -q ^libdqlite1-dq
dpkg -S /usr/lib/*/libdqlite.so.0 | grep -q ^libdqlite0:

apt-get install -q -y --no-install-recommends /tmp/*.deb
apt-get check -q
test -z "$(dpkg --audit)"
test "$(dpkg-query -W -f "\${db:Status-Status}" libdqlite0 2>/dev/null || echo none)" != installed
dpkg -S /usr/lib/*/libdqlite.so.0 | grep -q ^libdqlite0-dq
dpkg --verify libdqlite1-dq libdqlite0-dq libcowsql0-dq

# What is installed is what programs find.
ldd "$(command -v dqlite-demo)" | grep -q "libdqlite.so.0 => /"
! ldd "$(command -v dqlite-demo)" | grep -q libraft

mkdir /tmp/1
dqlite-demo --dir /tmp/1 --db 127.0.0.1:9001 --api 127.0.0.1:8001 &
demo=$!
tries=0
until dqlite -s 127.0.0.1:9001 demo "INSERT INTO model VALUES(\"key\", \"value\")"; do
    tries=$((tries + 1))
    test "$tries" -lt 150
    sleep 0.2
done
test "$(dqlite -s 127.0.0.1:9001 demo "SELECT * FROM model")" = "key|value"
grep -q "/libdqlite.so.0.0.1$" "/proc/$demo/maps"
kill "$demo"
wait "$demo" || true

# And programs can be built with the header, both ways.
if command -v pkg-config >/dev/null && command -v gcc >/dev/null && test -e /usr/include/sqlite3.h; then
    cat >/tmp/dqlite.c <<C
#include <dqlite.h>
int main(void) { return dqlite_version_number() == DQLITE_VERSION_NUMBER ? 0 : 1; }
C
    sed "s/dqlite/cowsql/; s/DQLITE/COWSQL/" /tmp/dqlite.c >/tmp/cowsql.c
    for name in dqlite cowsql; do
        gcc -o /tmp/shared /tmp/$name.c $(pkg-config --cflags --libs $name)
        /tmp/shared
        gcc -o /tmp/static /tmp/$name.c -Wl,-Bstatic -l$name -Wl,-Bdynamic -lpthread -ldl -lm
        /tmp/static
    done
fi

# The program runs as its own user, with the file of the service.
dpkg --verify dq-server
! dq-server run --dir /tmp/none 2>/tmp/refused
grep -q -- --address /tmp/refused
install -d -o dq -m 700 /var/lib/dq
DQ_ADDRESS=127.0.0.1:9101 setpriv --reuid dq --regid dq --clear-groups \
    dq-server run --config /etc/dq/dq-server.toml &
server=$!
test "$(stat -c %U:%G:%a /etc/dq/secret)" = root:dq:640
export DQ_SECRET_FILE=/etc/dq/secret
test "$(dq-server sql --server 127.0.0.1:9101 --database d -c "SELECT 6 * 7")" = 42
test -e /var/lib/dq/metadata1
DQ_SERVER=127.0.0.1:9101 sqlite3 :memory: ".load /usr/lib/dq/libdq_sqlite" ".open file:d?vfs=dq" "CREATE TABLE t AS SELECT 7"
test "$(dq-server sql --server 127.0.0.1:9101 --database d -c "SELECT * FROM t")" = 7
test "$(setpriv --reuid dq --regid dq --clear-groups \
    dq-server exec --server 127.0.0.1:9101 --preload /tmp/stubs -- sqlite3 /tmp/stubs/d "SELECT * FROM t")" = 7
unset DQ_SECRET_FILE
dq-server sql --server 127.0.0.1:9101 --database d -c "SELECT 1" 2>&1 | grep -q -- --secret-file
kill "$server"
wait "$server"
zcat /usr/share/man/man1/dq-server-run.1.gz | grep -q DQ_BUSY_TIMEOUT_MS
bash -c ". /usr/share/bash-completion/completions/dq-server"

# An upgrade keeps the clients of a proxy, and the users that its operator has named.
echo DQ_SERVER=127.0.0.1:9101 >/etc/default/dq-proxy
/var/lib/dpkg/info/dq-server.postinst configure 0.11.0-1 2>&1 | grep -q "To close it"
grep -Fqx "DQ_ALLOW_USERS=*" /etc/default/dq-proxy
echo DQ_ALLOW_USERS=app >/etc/default/dq-proxy
/var/lib/dpkg/info/dq-server.postinst configure 0.11.0-1
test "$(cat /etc/default/dq-proxy)" = DQ_ALLOW_USERS=app

# Programs that were built with an earlier libdqlite-dev-dq keep their library, even if no package depends on it.
dpkg --remove --force-depends go-dqlite >/dev/null
apt-mark auto libdqlite0-dq
test -z "$(apt-get autoremove --simulate | grep "^Remv libdqlite0-dq")"

# They go as they came.
apt-get purge -q -y dq-server >/dev/null
test -e /var/lib/dq/metadata1
apt-get remove -q -y libdqlite-dev-dq libdqlite1-dq libdqlite0-dq libcowsql-dev-dq libcowsql0-dq >/dev/null
test -z "$(ls /usr/lib/*/libdqlite.so.[01] /usr/lib/*/libcowsql.so.0 2>/dev/null)"
echo installed
'
