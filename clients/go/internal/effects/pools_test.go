package effects

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"
	"gorm.io/gorm"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

const starvationTimeout = 700 * time.Millisecond

// A testPool has one connection, which hold takes as other code in the application would.
type testPool struct {
	handle any
	hold   func() (release func())
}

func standardPool(wrap func(*sql.DB) any) func(*testing.T) testPool {
	return func(t *testing.T) testPool {
		pool := must(sql.Open("pgx", databaseURL))
		pool.SetMaxOpenConns(1)
		t.Cleanup(func() { _ = pool.Close() })
		return testPool{wrap(pool), func() func() {
			conn := must(pool.Conn(t.Context()))
			return func() { _ = conn.Close() }
		}}
	}
}

var pools = map[string]func(*testing.T) testPool{
	"sql.DB":          standardPool(func(pool *sql.DB) any { return pool }),
	"embedded sql.DB": standardPool(func(pool *sql.DB) any { return struct{ *sql.DB }{pool} }),
	"GORM":            standardPool(func(pool *sql.DB) any { return openGORM(pool, &gorm.Config{PrepareStmt: true}) }),
	"bun":             standardPool(func(pool *sql.DB) any { return bun.NewDB(pool, pgdialect.New()) }),
	"pgxpool": func(t *testing.T) testPool {
		pool := must(pgxpool.New(context.Background(), databaseURL+"?pool_max_conns=1"))
		t.Cleanup(pool.Close)
		return testPool{pool, func() func() { return must(pool.Acquire(t.Context())).Release }}
	},
}

func TestPools(t *testing.T) {
	t.Parallel()
	call := func(ctx context.Context, claim *claimlock.Claim, pool testPool, run func() error) error {
		_, err := claimlock.CallOnce(claimlock.WithStarvationTimeout(ctx, starvationTimeout), claim, pool.handle, "charge", charge(run))
		return err
	}
	succeed := func() error { return nil }
	cases := map[string]func(*testing.T, *claimlock.Claim, testPool){
		"starved": func(t *testing.T, claim *claimlock.Claim, pool testPool) {
			release, start := pool.hold(), time.Now()
			// One waiter giving up is not progress for the others, or the last would wait for 8 timeouts.
			var waiters sync.WaitGroup
			for range 8 {
				waiters.Go(func() {
					if err := call(t.Context(), claim, pool, nil); err == nil || !strings.Contains(err.Error(), "pool starvation") {
						t.Errorf("got %v", err)
					}
				})
				time.Sleep(starvationTimeout / 8)
			}
			waiters.Wait()
			if waited := time.Since(start); waited > 5*starvationTimeout {
				t.Errorf("waited for %v", waited)
			}
			err := call(t.Context(), claim, pool, nil)
			expect(t, err, claimlock.ErrPoolStarved)
			expect(t, err, context.DeadlineExceeded)
			release()
			// This would fail if a waiter had kept the connection or sent an intent.
			expect(t, call(t.Context(), claim, pool, succeed), nil)
		},
		"cancelled": func(t *testing.T, claim *claimlock.Claim, pool testPool) {
			release := pool.hold()
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(10*time.Millisecond, cancel)
			expect(t, call(ctx, claim, pool, nil), context.Canceled)
			release()
			expect(t, call(t.Context(), claim, pool, succeed), nil)
		},
		// The queue holds one call, and the connection is already open. A slow response from the database would otherwise
		// stop the queue, which is starvation.
		"moving queue": func(t *testing.T, _ *claimlock.Claim, pool testPool) {
			pool.hold()()
			var queue sync.WaitGroup
			defer queue.Wait()
			// database/sql picks a waiter at random, so repeat until a call has waited for longer than the timeout.
			for waited := time.Duration(0); waited < starvationTimeout*3/2; queue.Wait() {
				claim := begin(t, client, newRequest())
				for range 60 {
					queue.Go(func() {
						defer pool.hold()()
						time.Sleep(starvationTimeout / 15)
					})
				}
				time.Sleep(starvationTimeout / 15)
				start := time.Now()
				expect(t, call(t.Context(), claim, pool, func() error {
					waited = time.Since(start)
					return nil
				}), nil)
			}
		},
		"recording waits": func(t *testing.T, claim *claimlock.Claim, pool testPool) {
			expect(t, call(t.Context(), claim, pool, func() error {
				time.AfterFunc(2*starvationTimeout, pool.hold()) // Run holds no connection.
				return nil
			}), nil)
		},
	}
	// They only wait, so they run together however few tests may be parallel.
	var tests sync.WaitGroup
	for poolName, open := range pools {
		for name, test := range cases {
			tests.Go(func() {
				t.Run(poolName+"/"+name, func(t *testing.T) { test(t, begin(t, client, newRequest()), open(t)) })
			})
		}
	}
	tests.Wait()
}

func TestConnectingIsNotStarvation(t *testing.T) {
	t.Parallel()
	silent := must(net.Listen("tcp", "127.0.0.1:0"))
	url := "postgresql://postgres@" + silent.Addr().String()
	standard, native := must(sql.Open("pgx", url)), must(pgxpool.New(t.Context(), url+"?pool_max_conns=1"))
	standard.SetMaxOpenConns(1)
	var calls sync.WaitGroup
	for _, pool := range []any{standard, native} {
		claim := begin(t, client, newRequest())
		calls.Go(func() {
			_, err := claimlock.CallOnce(claimlock.WithStarvationTimeout(t.Context(), starvationTimeout), claim, pool, "charge", charge(nil))
			if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, claimlock.ErrPoolStarved) {
				t.Errorf("%T: got %v", pool, err)
			}
		})
	}
	calls.Wait()
	expect(t, errors.Join(silent.Close(), standard.Close()), nil)
	native.Close()
}

// The wait is longer than the time limit of a statement, and than that of the retries.
func TestRecordingOutlastsABusyPool(t *testing.T) {
	t.Parallel()
	pool := pools["sql.DB"](t)
	_, err := claimlock.CallOnce(t.Context(), begin(t, client, newRequest()), pool.handle, "charge", charge(func() error {
		time.AfterFunc(11*time.Second, pool.hold())
		return nil
	}))
	expect(t, err, nil)
}

// The pool's other connection keeps working, and is often in use.
func TestResumerLeavesAHealthCheckThatHangs(t *testing.T) {
	t.Parallel()
	config, first := must(pgxpool.ParseConfig(databaseURL+"?pool_max_conns=2")), make(chan struct{}, 1)
	config.PrepareConn = func(ctx context.Context, _ *pgx.Conn) (bool, error) {
		select {
		case first <- struct{}{}:
			<-ctx.Done()
		default:
		}
		return true, ctx.Err()
	}
	pool := must(pgxpool.NewWithConfig(t.Context(), config))
	t.Cleanup(pool.Close)
	go func() {
		for t.Context().Err() == nil {
			if time.Sleep(400 * time.Millisecond); len(first) == 0 {
				continue
			}
			_, _ = pool.Exec(t.Context(), "SELECT pg_sleep(0.1)")
		}
	}()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err := newCheckout(newShop(db, db, nil)).Resume(ctx, pool, claimlock.ResumeOptions{})
	expect(t, err, context.DeadlineExceeded)
}
