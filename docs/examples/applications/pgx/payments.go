// Records payments exactly once across failovers, with pgx on Linux. See docs/applications.md.
//
//	regent routes export orders --format pgx --database app > pgx.json
//	go mod tidy && echo payment-1 | go run . pgx.json
//
// Each line of the input is a request ID, which is printed once its payment is committed. PGUSER and PGPASSWORD give
// the login.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"golang.org/x/sys/unix"
)

const recordRequest = `
	INSERT INTO requests (id) VALUES ($1)
	ON CONFLICT (id) DO UPDATE SET attempts = requests.attempts + 1
	RETURNING attempts`

// warningKey marks a connection that has received a warning.
const warningKey = "warning"

var errOutcomeUnknown = errors.New("the outcome is unknown; it is safe to repeat the request")

type settings struct {
	URL              string
	DialTimeoutMs    int
	TCPUserTimeoutMs int
	KeepAliveMs      int
}

type database struct {
	pool *pgxpool.Pool
	// failed is the address of the last connection that broke.
	failed atomic.Pointer[string]
}

// open sets the TCP options through a dialer, because pgx does not read them from the connection string.
func open(ctx context.Context, s settings) (*database, error) {
	config, err := pgxpool.ParseConfig(s.URL)
	if err != nil {
		return nil, err
	}
	keepAlive := time.Duration(s.KeepAliveMs) * time.Millisecond
	dialer := net.Dialer{
		Timeout:         time.Duration(s.DialTimeoutMs) * time.Millisecond,
		KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: keepAlive, Interval: keepAlive},
		Control: func(_, _ string, socket syscall.RawConn) error {
			var optionErr error
			err := socket.Control(func(fd uintptr) {
				optionErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, s.TCPUserTimeoutMs)
			})
			return errors.Join(err, optionErr)
		},
	}
	config.ConnConfig.DialFunc = dialer.DialContext
	config.ConnConfig.OnNotice = func(conn *pgconn.PgConn, notice *pgconn.Notice) {
		if notice.Code == "01000" {
			conn.CustomData()[warningKey] = true
		}
	}
	db := &database{}
	config.BeforeConnect = db.tryFailedHostLast
	db.pool, err = pgxpool.NewWithConfig(ctx, config)
	return db, err
}

// tryFailedHostLast reorders the hosts of a new connection. A dead host would otherwise delay it by two dial timeouts,
// because pgx tries each host with and without TLS.
func (db *database) tryFailedHostLast(ctx context.Context, config *pgx.ConnConfig) error {
	failed := db.failed.Load()
	if failed == nil {
		return nil
	}
	first := &pgconn.FallbackConfig{Host: config.Host, Port: config.Port, TLSConfig: config.TLSConfig}
	var hosts, last []*pgconn.FallbackConfig
	for _, host := range slices.Insert(config.Fallbacks, 0, first) {
		// If the name cannot be resolved, pgx reports that when it connects.
		ips, _ := config.LookupFunc(ctx, host.Host)
		port := strconv.Itoa(int(host.Port))
		if slices.ContainsFunc(ips, func(ip string) bool { return net.JoinHostPort(ip, port) == *failed }) {
			last = append(last, host)
		} else {
			hosts = append(hosts, host)
		}
	}
	hosts = append(hosts, last...)
	config.Host, config.Port, config.TLSConfig = hosts[0].Host, hosts[0].Port, hosts[0].TLSConfig
	config.Fallbacks = hosts[1:]
	return nil
}

// write commits work once for this request ID, and retries until ctx ends. The work may run several times, so it must
// only use the database. It must not commit or roll back.
func (db *database) write(ctx context.Context, requestID string, work func(pgx.Tx) error) error {
	for pause, isRetry := 100*time.Millisecond, false; ; pause, isRetry = min(2*pause, time.Second), true {
		isNew := false
		retry, err := db.attempt(ctx, requestID, func(tx pgx.Tx) error {
			isNew = true
			return work(tx)
		})
		if !retry && err != nil && (isRetry || !isNew) {
			// This attempt was rolled back, but an earlier attempt or call may have been committed.
			return errors.Join(errOutcomeUnknown, err)
		}
		if !retry {
			return err
		}
		// The pause is random and doubles up to one second, so that retrying clients do not overload the servers.
		select {
		case <-time.After(pause/2 + rand.N(pause/2)):
		case <-ctx.Done():
			return errors.Join(errOutcomeUnknown, err)
		}
	}
}

// attempt runs the transaction once, and returns true if it must be retried.
func (db *database) attempt(ctx context.Context, requestID string, work func(pgx.Tx) error) (bool, error) {
	conn, err := db.pool.Acquire(ctx)
	if err != nil {
		return true, err
	}
	defer conn.Release()
	marks := conn.Conn().PgConn().CustomData()
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		var attempts int
		err := tx.QueryRow(ctx, recordRequest, requestID).Scan(&attempts)
		if err == nil && attempts == 1 {
			err = work(tx)
		}
		delete(marks, warningKey)
		return err
	})
	switch {
	case err == nil && marks[warningKey] != nil:
		return true, errors.New("the commit gave a warning, so it may not have waited for the standbys")
	case err != nil && conn.Conn().IsClosed():
		// The idle connections lead to the same host, and each would need its own timeout to fail. An expired context
		// also closes its connection, but says nothing about the host.
		if ctx.Err() == nil {
			address := conn.Conn().PgConn().Conn().RemoteAddr().String()
			db.failed.Store(&address)
			db.pool.Reset()
		}
		return true, err
	default:
		return false, err
	}
}

func pay(db *database, requestID string) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	err := db.write(ctx, requestID, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, "INSERT INTO payments VALUES ($1, 100)", requestID)
		return err
	})
	if err != nil {
		log.Printf("%s is not confirmed: %v", requestID, err)
		return
	}
	fmt.Println(requestID)
}

func main() {
	text, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var s settings
	if err := json.Unmarshal(text, &s); err != nil {
		log.Fatal(err)
	}
	db, err := open(context.Background(), s)
	if err != nil {
		log.Fatal(err)
	}
	defer db.pool.Close()
	var workers sync.WaitGroup
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		requestID := input.Text()
		workers.Go(func() { pay(db, requestID) })
	}
	workers.Wait()
}
