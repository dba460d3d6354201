// One member of a cluster of go-dqlite's app package, with three voters and one standby. Its calls have no deadline.
//
//	member [-cert FILE -key FILE | -upgrade] [-join ADDRESS] [-old-kernel] DIR ADDRESS
//
// It reads one command per line, and answers each with one line. Like LXD, it also serves another port, 8443, and holds
// a POSIX lock on DIR/local.db. Build it with the tags libsqlite3 and nosqlite3.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"github.com/canonical/go-dqlite/v3/app"
	"github.com/canonical/go-dqlite/v3/client"
)

var (
	cert      = flag.String("cert", "", "the cluster's self-signed certificate")
	key       = flag.String("key", "", "its key")
	upgrade   = flag.Bool("upgrade", false, "connect through HTTP upgrades, like LXD and microcluster")
	join      = flag.String("join", "", "the address of a member")
	oldKernel = flag.Bool("old-kernel", false, "make close_range fail, as before Linux 5.9")

	ctx = context.Background()
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

type member struct {
	dir     string
	options []app.Option
	// Wraps a dial function in TLS, if the cluster uses it.
	secure func(client.DialFunc) client.DialFunc
	node   *app.App
	db     *sql.DB
	// Idle connections, by the address that they were opened to.
	held map[string]net.Conn
}

func (m *member) start() (err error) {
	if m.node, err = app.New(m.dir, m.options...); err != nil {
		return err
	}
	if err = m.node.Ready(ctx); err != nil {
		return err
	}
	m.db, err = m.node.Open(ctx, "data")
	return err
}

// Stores a row in a transaction, unless an earlier attempt has.
func (m *member) write(text string) error {
	tx, err := m.db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if _, err = tx.Exec("CREATE TABLE IF NOT EXISTS notes (text UNIQUE)"); err != nil {
		return err
	}
	if _, err = tx.Exec("INSERT OR IGNORE INTO notes VALUES (?)", text); err != nil {
		return err
	}
	return tx.Commit()
}

// Stores NULL in a BOOLEAN and a DATETIME column, and returns whether each comes back as a value.
func (m *member) null() (isValue struct{ boolean, date bool }, err error) {
	if _, err = m.db.Exec("CREATE TABLE IF NOT EXISTS nulls (b BOOLEAN, d DATETIME); INSERT INTO nulls DEFAULT VALUES"); err != nil {
		return isValue, err
	}
	var boolean sql.NullBool
	var date sql.NullTime
	err = m.db.QueryRow("SELECT b, d FROM nulls").Scan(&boolean, &date)
	isValue.boolean, isValue.date = boolean.Valid, date.Valid
	return isValue, err
}

// Asks for the leadership, and returns whether this member had it already.
func (m *member) lead() (bool, error) {
	cli, err := m.node.FindLeader(ctx)
	if err != nil {
		return false, err
	}
	defer cli.Close()
	leader, err := cli.Leader(ctx)
	if err != nil || leader.ID == m.node.ID() {
		return err == nil, err
	}
	return false, cli.Transfer(ctx, m.node.ID())
}

// Returns the roles of all members, in the order in which they joined.
func (m *member) roles() (string, error) {
	cli, err := m.node.FindLeader(ctx)
	if err != nil {
		return "", err
	}
	defer cli.Close()
	members, err := cli.Cluster(ctx)
	var roles []string
	for _, member := range members {
		roles = append(roles, member.Role.String())
	}
	return strings.Join(roles, " "), err
}

func (m *member) hold(ctx context.Context, address string) (conn net.Conn, err error) {
	conn, err = client.DefaultDialFunc(ctx, address)
	m.held[address] = conn
	return conn, err
}

// Holds a connection on which a node has answered a request.
func (m *member) greet(address string) error {
	cli, err := client.New(ctx, address, client.WithDialFunc(m.secure(m.hold)))
	if err == nil {
		_, err = cli.Leader(ctx)
	}
	return err
}

func (m *member) isOpen(address string) bool {
	conn := m.held[address]
	must(conn.SetReadDeadline(time.Now().Add(50 * time.Millisecond)))
	_, err := conn.Read(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded)
}

func (m *member) run(command, argument string) (result any, err error) {
	switch command {
	case "start":
		err = m.start()
	case "write":
		err = m.write(argument)
	case "count":
		err = m.db.QueryRow("SELECT count(*) FROM notes").Scan(&result)
	case "null":
		result, err = m.null()
	case "lead":
		result, err = m.lead()
	case "roles":
		result, err = m.roles()
	case "hold":
		_, err = m.hold(ctx, argument)
	case "greet":
		err = m.greet(argument)
	case "is-open":
		result = m.isOpen(argument)
	case "handover":
		err = m.node.Handover(ctx)
	case "close":
		err = errors.Join(m.db.Close(), m.node.Close())
	default:
		log.Fatal("unknown command ", command)
	}
	return result, err
}

// Serves HTTP at the address, and returns the option that runs dqlite over upgraded requests.
func overHTTP(address string) app.Option {
	accepted := make(chan net.Conn)
	listener, err := net.Listen("tcp", address)
	must(err)
	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := w.(http.Hijacker).Hijack()
		must(err)
		accepted <- conn
	}))
	// It waits for the response without a deadline, so a frozen member blocks the connect function.
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := client.DefaultDialFunc(ctx, address)
		if err != nil {
			return nil, err
		}
		if _, err = fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: member\r\n\r\n"); err == nil {
			_, err = http.ReadResponse(bufio.NewReader(conn), nil)
		}
		if err != nil {
			conn.Close()
			return nil, err
		}
		return conn, nil
	}
	return app.WithExternalConn(dial, accepted)
}

// Installs a seccomp filter on all threads, which fails close_range with ENOSYS.
func removeCloseRange() {
	const closeRange, setModeFilter, allThreads, failWith, allow = 436, 1, 1, 0x50000, 0x7fff0000
	seccomp := map[string]uintptr{"amd64": 317, "arm64": 277}[runtime.GOARCH]
	filter := []syscall.SockFilter{
		{Code: syscall.BPF_LD | syscall.BPF_W | syscall.BPF_ABS},
		{Code: syscall.BPF_JMP | syscall.BPF_JEQ, Jf: 1, K: closeRange},
		{Code: syscall.BPF_RET, K: failWith | uint32(syscall.ENOSYS)},
		{Code: syscall.BPF_RET, K: allow},
	}
	program := syscall.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	if _, _, errno := syscall.Syscall(seccomp, setModeFilter, allThreads, uintptr(unsafe.Pointer(&program))); errno != 0 {
		log.Fatal("seccomp: ", errno)
	}
}

func main() {
	flag.Parse()
	if *oldKernel {
		removeCloseRange()
	}
	m := &member{
		dir:     flag.Arg(0),
		options: []app.Option{app.WithAddress(flag.Arg(1)), app.WithStandBys(1), app.WithRolesAdjustmentFrequency(time.Hour)},
		secure:  func(dial client.DialFunc) client.DialFunc { return dial },
		held:    map[string]net.Conn{},
	}
	if *join != "" {
		m.options = append(m.options, app.WithCluster([]string{*join}))
	}
	if *upgrade {
		m.options = append(m.options, overHTTP(flag.Arg(1)))
	}
	if *cert != "" {
		pair, err := tls.LoadX509KeyPair(*cert, *key)
		must(err)
		pem, err := os.ReadFile(*cert)
		must(err)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(pem)
		listen, dial := app.SimpleTLSConfig(pair, roots)
		m.options = append(m.options, app.WithTLS(listen, dial))
		m.secure = func(plain client.DialFunc) client.DialFunc { return client.DialFuncWithTLS(plain, dial) }
	}

	local, err := os.Create(filepath.Join(m.dir, "local.db"))
	must(err)
	defer local.Close()
	must(syscall.FcntlFlock(local.Fd(), syscall.F_SETLK, &syscall.Flock_t{Type: syscall.F_WRLCK}))
	// Its connections wait in the backlog. Members that share a network share the first one's port.
	if api, err := net.Listen("tcp", ":8443"); err == nil {
		defer api.Close()
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		command, argument, _ := strings.Cut(lines.Text(), " ")
		switch result, err := m.run(command, argument); {
		case err != nil:
			fmt.Printf("error: %q\n", err)
		case result == nil:
			fmt.Println("ok")
		default:
			fmt.Println(result)
		}
	}
}
