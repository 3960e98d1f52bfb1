package effects

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// A logBuffer receives what the client logs.
type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

var logs logBuffer

func init() { log.SetOutput(io.MultiWriter(os.Stderr, &logs)) }

func (l *logBuffer) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

// find returns the first group of a pattern in the lines that have the claim's reference, or "".
func (l *logBuffer) find(claim *claimlock.Claim, pattern string) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	match := regexp.MustCompile("(" + pattern + ").*reference=" + must(claim.Reference("charge"))).FindStringSubmatch(l.text.String())
	if match == nil {
		return ""
	}
	return match[1]
}

func (l *logBuffer) matches(pattern string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return regexp.MustCompile(pattern).MatchString(l.text.String())
}

const operatorStatement = `SELECT claimlock_resolve_unsent\(.*\);`

// killAfter is a tracer that ends a connection after the statements that contain its text.
type killAfter string

func (k killAfter) TraceQueryStart(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	return context.WithValue(ctx, k, strings.Contains(data.SQL, string(k)))
}

func (k killAfter) TraceQueryEnd(ctx context.Context, conn *pgx.Conn, _ pgx.TraceQueryEndData) {
	if ctx.Value(k) == true {
		must(db.Exec("SELECT pg_terminate_backend($1, 10000)", conn.PgConn().PID()))
	}
}

func configWith(tracer pgx.QueryTracer) *pgx.ConnConfig {
	config := must(pgx.ParseConfig(databaseURL))
	config.Tracer = tracer
	return config
}

// A faultyExecutor is an application's Executor. It decides whether a statement runs, and what its caller learns.
type faultyExecutor func(statement string, run func() error) error

func (faultyExecutor) IsPool() bool { return true }

func (f faultyExecutor) QueryText(ctx context.Context, statement string, args ...string) (text string, err error) {
	values := make([]any, len(args))
	for i, arg := range args {
		values[i] = arg
	}
	err = f(statement, func() error { return db.QueryRowContext(ctx, statement, values...).Scan(&text) })
	return text, err
}

// A payment counts the runs of one key's call, which its provider never finds.
type payment struct {
	key   string
	runs  int
	claim *claimlock.Claim // The latest.
}

func (p *payment) attempt(t *testing.T, client *claimlock.Client, handle any) error {
	p.claim = begin(t, client, claimlock.Request{Key: p.key, OnLeaseOver: claimlock.TakeOver})
	defer p.claim.Abandon(t.Context(), claimlock.AbandonOptions{})
	_, err := claimlock.CallOnce(t.Context(), p.claim, handle, "charge", claimlock.Call[int]{
		Run:     func(context.Context, *claimlock.Try) (int, error) { p.runs++; return p.runs, nil },
		Recover: func(context.Context, string) (int, error) { return 0, claimlock.ErrCallNotFound },
	})
	return err
}

func (p *payment) expectPaid(t *testing.T, client *claimlock.Client, handle any) {
	t.Helper()
	if err := p.attempt(t, client, handle); err != nil || p.runs != 1 {
		t.Errorf("got %d runs and the error %v", p.runs, err)
	}
}

// otherClient shares no late writes with client, like one in another process.
func otherClient(t *testing.T) *claimlock.Client {
	other := must(claimlock.New(claimlock.Config{Endpoint: endpoint}))
	t.Cleanup(func() { _ = other.Close() })
	return other
}

func TestSingleConnectionIsLost(t *testing.T) {
	for _, test := range []struct {
		name       string
		lostAfter  killAfter
		byOperator bool
	}{
		{"the next invocation withdraws", "claimlock_intend", false},
		{"the operator withdraws", "claimlock_intend", true},
		{"the next invocation records", "claimlock_confirm", false},
	} {
		t.Run(test.name, func(t *testing.T) {
			p, other := payment{key: rand.Text()}, otherClient(t)
			if p.attempt(t, client, must(pgx.ConnectConfig(t.Context(), configWith(test.lostAfter)))) == nil {
				t.Fatal("the connection was not lost")
			}
			expect(t, p.attempt(t, other, db), claimlock.ErrInFlight)
			if test.byOperator {
				must(db.Exec(logs.find(p.claim, operatorStatement)))
				p.expectPaid(t, other, db)
			}
			p.expectPaid(t, client, db)
		})
	}
}

func TestCloseSendsLateWrites(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name, failsAfter string
		recovers         bool
		log              string
	}{
		{"withdrawal", "claimlock_intend", true, ""},
		{"withdrawal fails", "claimlock_intend", false, operatorStatement},
		{"result", "claimlock_confirm", true, ""},
		{"result fails", "claimlock_confirm", false, "was not recorded"},
	} {
		t.Run(test.name, func(t *testing.T) {
			var down atomic.Bool
			executor := faultyExecutor(func(statement string, run func() error) error {
				if down.Load() {
					return errTimeout
				}
				if strings.Contains(statement, test.failsAfter) {
					down.Store(true)
				}
				return run()
			})
			p, worker := payment{key: rand.Text()}, must(claimlock.New(claimlock.Config{Endpoint: endpoint, CallTimeout: 3 * time.Second}))
			expect(t, p.attempt(t, worker, executor), errTimeout)
			down.Store(!test.recovers)
			expect(t, worker.Close(), nil)
			if test.recovers {
				p.expectPaid(t, client, db)
				return
			}
			expect(t, p.attempt(t, client, db), claimlock.ErrInFlight)
			if logs.find(p.claim, test.log) == "" {
				t.Errorf("%s was not logged", test.log)
			}
		})
	}
}

func TestLateWritesAreSentOneAtATime(t *testing.T) {
	var down atomic.Bool
	var running atomic.Int32
	executor := faultyExecutor(func(_ string, run func() error) error {
		if down.Load() {
			return errTimeout
		}
		if running.Add(1) > 1 {
			t.Error("two late writes overlap")
		}
		defer running.Add(-1)
		time.Sleep(100 * time.Millisecond)
		return run()
	})
	down.Store(true)
	worker, key := otherClient(t), rand.Text()
	for i := range 8 {
		expect(t, (&payment{key: fmt.Sprint(key, i)}).attempt(t, worker, executor), errTimeout)
	}
	down.Store(false)
	expect(t, worker.Close(), nil)
	var withdrawn int
	expect(t, db.QueryRow("SELECT count(*) FROM claimlock_effects WHERE starts_with(key, $1) AND unsent", key).Scan(&withdrawn), nil)
	if withdrawn != 8 {
		t.Errorf("%d of 8 intents were withdrawn", withdrawn)
	}
}

// It may be the worker's only connection, which the next job is using by then.
func TestExecutorWithoutIsPoolIsUsedOnlyInline(t *testing.T) {
	for _, isPool := range []bool{false, true} {
		var statements atomic.Int32
		var executor claimlock.Executor = faultyExecutor(func(statement string, run func() error) error {
			if statements.Add(1); strings.Contains(statement, "claimlock_record") {
				return errTimeout
			}
			return run()
		})
		if !isPool {
			executor = struct{ claimlock.Executor }{executor}
		}
		p, worker := payment{key: rand.Text()}, must(claimlock.New(claimlock.Config{Endpoint: endpoint, CallTimeout: time.Second}))
		expect(t, p.attempt(t, worker, executor), errTimeout)
		inline := statements.Load()
		expect(t, worker.Close(), nil)
		if total := statements.Load(); isPool && total <= 3 || !isPool && (inline != 4 || total != 4) {
			t.Errorf("IsPool is %v: got %d statements, %d of them inline", isPool, total, inline)
		}
	}
}

func TestPanicBeforeRun(t *testing.T) {
	for _, function := range []string{"claimlock_intend", "claimlock_confirm"} {
		p := payment{key: rand.Text()}
		func() {
			defer func() { expect(t, recover().(error), errTimeout) }()
			_ = p.attempt(t, client, faultyExecutor(func(statement string, run func() error) error {
				err := run()
				if strings.Contains(statement, function) {
					panic(errTimeout)
				}
				return err
			}))
		}()
		p.expectPaid(t, otherClient(t), db)
	}
}

// staleConn fails its first statement, as lib/pq does on a connection that the server closed while it was idle.
type staleConn struct{ driver.Conn }

func (staleConn) Prepare(string) (driver.Stmt, error) { return nil, driver.ErrBadConn }

type staleConnector struct {
	driver.Connector
	used atomic.Bool
}

func (c *staleConnector) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := c.Connector.Connect(ctx)
	if c.used.Swap(true) {
		return conn, err
	}
	return staleConn{conn}, err
}

func TestStaleConnectionIsReplaced(t *testing.T) {
	pool := sql.OpenDB(&staleConnector{Connector: stdlib.GetConnector(*configWith(nil))})
	defer pool.Close()
	(&payment{key: rand.Text()}).expectPaid(t, client, pool)
}

func TestEmbeddedPoolGetsEveryStatement(t *testing.T) {
	p := payment{key: rand.Text()}
	expect(t, p.attempt(t, client, lostIntent{db}), errTimeout)
	p.expectPaid(t, otherClient(t), db)
}

// lostIntent loses the reply to an intent that has committed.
type lostIntent struct{ *sql.DB }

func (l lostIntent) QueryContext(ctx context.Context, statement string, args ...any) (*sql.Rows, error) {
	if strings.Contains(statement, "claimlock_intend") {
		must(l.DB.ExecContext(ctx, statement, args...))
		return nil, errTimeout
	}
	return l.DB.QueryContext(ctx, statement, args...)
}

func TestUnstorableResult(t *testing.T) {
	for typeName, result := range map[string]any{"chan int": make(chan int), "string": strings.Repeat("x", 1<<16)} {
		claim := begin(t, client, newRequest())
		_, err := claimlock.CallOnce(t.Context(), claim, db, "charge", claimlock.Call[any]{
			Run:     func(context.Context, *claimlock.Try) (any, error) { return result, nil },
			Recover: func(context.Context, string) (any, error) { return result, nil },
		})
		expect(t, err, claimlock.ErrUsage)
		text := must(claim.Reference("charge")) + " has happened, but its result, a " + typeName
		if errors.Is(err, claimlock.ErrInFlight) || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v", err)
		}
		expect(t, claim.Complete(t.Context(), nil, claimlock.CompleteOptions{}), claimlock.ErrUsage)
	}
}
