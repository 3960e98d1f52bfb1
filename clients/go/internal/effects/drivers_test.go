package effects

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"
	"github.com/uptrace/bun/driver/pgdriver"
	"google.golang.org/grpc"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	claimlock "github.com/claimlock/claimlock/clients/go"
	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
)

func TestDrivers(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	sqlConn, pool := must(db.Conn(ctx)), must(pgxpool.New(ctx, databaseURL))
	conn := must(pgx.Connect(ctx, databaseURL+"?default_query_exec_mode=simple_protocol"))
	bunDB := bun.NewDB(sql.OpenDB(pgdriver.NewConnector(pgdriver.WithDSN(databaseURL+"?sslmode=disable"))), pgdialect.New())
	bunConn := must(bunDB.Conn(ctx))
	t.Cleanup(func() {
		pool.Close()
		_ = errors.Join(sqlConn.Close(), conn.Close(ctx), bunConn.Close(), bunDB.Close())
	})

	for name, handle := range map[string]any{"sql.DB": db, "sql.Conn": sqlConn} {
		t.Run(name, func(t *testing.T) {
			testDriver(t, handle, transact, func(tx *sql.Tx, value any, query string, args ...any) error {
				return tx.QueryRow(strings.Replace(query, "?", "$1", 1), args...).Scan(value)
			})
		})
	}
	type beginner interface {
		Begin(context.Context) (pgx.Tx, error)
	}
	for name, handle := range map[string]beginner{"pgxpool.Pool": pool, "pgx.Conn": conn} {
		t.Run(name, func(t *testing.T) {
			testDriver(t, handle,
				func(work func(pgx.Tx) error) error { return pgx.BeginFunc(ctx, handle, work) },
				func(tx pgx.Tx, value any, query string, args ...any) error {
					return tx.QueryRow(ctx, strings.Replace(query, "?", "$1", 1), args...).Scan(value)
				})
		})
	}
	for name, handle := range map[string]*gorm.DB{
		"GORM":                  openGORM(db, &gorm.Config{}),
		"GORM with PrepareStmt": openGORM(db, &gorm.Config{PrepareStmt: true, TranslateError: true}).Session(&gorm.Session{PrepareStmt: true}),
	} {
		t.Run(name, func(t *testing.T) {
			testDriver(t, handle,
				func(work func(*gorm.DB) error) error { return handle.Transaction(work) },
				func(tx *gorm.DB, value any, query string, args ...any) error {
					return tx.Raw(query, args...).Scan(value).Error
				})
		})
	}
	onPGX := struct{ bun.IDB }{bun.NewDB(db, pgdialect.New())}
	// bun.Conn does not begin the transactions, because pgdriver closes a connection after a statement in an aborted one.
	for name, test := range map[string]struct{ autocommit, pool bun.IDB }{
		"bun.DB": {bunDB, bunDB}, "bun.Conn": {bunConn, bunDB}, "embedded bun on pgx": {onPGX, onPGX},
	} {
		t.Run(name, func(t *testing.T) {
			testDriver(t, test.autocommit,
				func(work func(bun.Tx) error) error {
					return test.pool.RunInTx(ctx, nil, func(_ context.Context, tx bun.Tx) error { return work(tx) })
				},
				func(tx bun.Tx, value any, query string, args ...any) error {
					return tx.NewRaw(query, args...).Scan(ctx, value)
				})
		})
	}
}

func TestNestedPgxTransaction(t *testing.T) {
	ctx := t.Context()
	pool := must(pgxpool.New(ctx, databaseURL))
	defer pool.Close()
	for _, want := range []error{claimlock.ErrUsage, nil} {
		claim, outer := begin(t, client, newRequest()), must(pool.Begin(ctx))
		expect(t, pgx.BeginFunc(ctx, must(outer.Begin(ctx)), func(tx pgx.Tx) error {
			_, err := claimlock.Once(ctx, claim, tx, "order", func(context.Context, pgx.Tx) (int, error) { return 1, nil })
			return err
		}), nil)
		if want == nil {
			expect(t, outer.Commit(ctx), nil)
		}
		err := claim.Complete(ctx, nil, claimlock.CompleteOptions{})
		_ = outer.Rollback(ctx)
		expect(t, err, want)
	}
}

func openGORM(db *sql.DB, config *gorm.Config) *gorm.DB {
	config.Logger = logger.Discard
	return must(gorm.Open(postgres.New(postgres.Config{Conn: db}), config))
}

func countOrders(key string) (rows int) {
	if err := db.QueryRow("SELECT count(*) FROM orders WHERE key = $1", key).Scan(&rows); err != nil {
		panic(err)
	}
	return rows
}

// testDriver takes a function that runs a query with at most one placeholder, ?, and scans its value.
func testDriver[Tx any](t *testing.T, autocommit any, transact func(func(Tx) error) error, query func(Tx, any, string, ...any) error) {
	const insertOrder = "INSERT INTO orders (key) VALUES (?) RETURNING id"
	t.Parallel()
	ctx := t.Context()
	t.Run("once", func(t *testing.T) {
		request, order := claimlock.Request{Key: rand.Text() + `'"\?$1`, OnLeaseOver: claimlock.TakeOver}, 0
		insert := func(_ context.Context, tx Tx) (id int, err error) {
			err = query(tx, &id, insertOrder, request.Key)
			return id, err
		}
		for _, attempt := range []struct {
			name string
			err  error
			rows int
		}{{"rollback", errTimeout, 0}, {"commit", nil, 1}, {"replay", nil, 1}} {
			claim := begin(t, client, request)
			expect(t, transact(func(tx Tx) (err error) {
				order, err = claimlock.Once(ctx, claim, tx, "order", insert)
				expect(t, err, nil)
				return attempt.err
			}), attempt.err)
			var rows, id int
			expect(t, db.QueryRow("SELECT count(*), coalesce(min(id), 0) FROM orders WHERE key = $1", request.Key).Scan(&rows, &id), nil)
			if rows != attempt.rows || rows > 0 && id != order {
				t.Errorf("%s: got order %d, and %d rows from ID %d", attempt.name, order, rows, id)
			}
			expect(t, claim.Abandon(ctx, claimlock.AbandonOptions{}), nil)
		}
	})
	t.Run("commit after the work", func(t *testing.T) {
		place := func(request claimlock.Request, transact func(func(Tx) error) error) error {
			_, _, err := claimlock.Do(ctx, client, request, func(ctx context.Context, claim *claimlock.Claim) (string, error) {
				return "placed", transact(func(tx Tx) error {
					_, err := claimlock.Once(ctx, claim, tx, "order", func(context.Context, Tx) (int, error) { return 1, nil })
					return err
				})
			})
			return err
		}
		request := newRequest()
		expect(t, transact(func(outer Tx) error {
			return place(request, func(work func(Tx) error) error { return work(outer) })
		}), claimlock.ErrUsage)
		expect(t, place(request, transact), claimlock.ErrUncertain)
		expect(t, place(newRequest(), transact), nil)

		// A retry in the same transaction replays a step that has not committed.
		request = claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
		expect(t, transact(func(outer Tx) error {
			inOuter := func(work func(Tx) error) error { return work(outer) }
			expect(t, place(request, inOuter), claimlock.ErrUsage)
			return place(request, inOuter)
		}), claimlock.ErrUsage)
		expect(t, place(request, transact), nil)
	})
	t.Run("rollback during once", func(t *testing.T) {
		started, rolledBack, result := make(chan struct{}), make(chan struct{}), make(chan error)
		request := newRequest()
		claim := begin(t, client, request)
		expect(t, transact(func(tx Tx) error {
			go func() {
				_, err := claimlock.Once(ctx, claim, tx, "order", func(_ context.Context, tx Tx) (int, error) {
					close(started)
					<-rolledBack
					return 0, query(tx, new(int), insertOrder, request.Key)
				})
				result <- err
			}()
			<-started
			return errTimeout
		}), errTimeout)
		close(rolledBack)
		err := <-result
		if rows := countOrders(request.Key); err == nil || rows != 0 {
			t.Errorf("got %d rows and the error %v", rows, err)
		}
	})
	t.Run("call once", func(t *testing.T) {
		for _, failure := range []error{nil, errTimeout} {
			request, runs := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}, 0
			for _, want := range []error{failure, nil} {
				claim := begin(t, client, request)
				ctx, cancel := context.WithCancel(ctx)
				result, err := claimlock.CallOnce(ctx, claim, autocommit, "charge", charge(func() error {
					runs++
					cancel() // The result must be recorded anyway.
					return failure
				}))
				expect(t, err, want)
				if runs != 1 || err == nil && result != must(claim.Reference("charge")) {
					t.Errorf("got %q after %d runs", result, runs)
				}
				expect(t, claim.Abandon(t.Context(), claimlock.AbandonOptions{}), nil)
			}
		}
	})
	t.Run("resumable", func(t *testing.T) {
		request, commits := newRequest(), false
		checkout := newResumable(func(ctx context.Context, steps *claimlock.Steps, _ any) (any, error) {
			must(claimlock.CallOnceIn(ctx, steps, autocommit, "charge", charge(func() error { return nil })))
			_ = transact(func(tx Tx) error {
				must(claimlock.OnceIn(ctx, steps, tx, "order", func(_ context.Context, tx Tx) (any, error) {
					return nil, query(tx, new(int), insertOrder, steps.Key)
				}))
				if !commits {
					return query(tx, new(int), "SELECT 1 / 0")
				}
				return nil
			})
			return nil, nil
		})
		_, err := checkout.Run(ctx, begin(t, client, request), autocommit, nil)
		expect(t, err, claimlock.ErrInFlight)
		expect(t, err, claimlock.ErrUsage)
		commits = true
		makeDue(request.Key)
		if counts := must(checkout.Resume(ctx, autocommit, claimlock.ResumeOptions{})); counts.Finished != 1 || countOrders(request.Key) != 1 {
			t.Errorf("got %+v and %d orders", counts, countOrders(request.Key))
		}
	})
	t.Run("wrong connection", func(t *testing.T) {
		claim := begin(t, client, newRequest())
		expect(t, refusedOnce(t, claim, autocommit), claimlock.ErrUsage)
		expect(t, transact(func(Tx) error { return refusedOnce(t, claim, autocommit) }), claimlock.ErrUsage)
		expect(t, transact(func(tx Tx) error {
			_, err := claimlock.CallOnce(ctx, claim, tx, "charge", charge(func() error { return errTimeout }))
			return err
		}), claimlock.ErrUsage)
		expect(t, must(client.Lock(ctx, rand.Text(), claimlock.LockOptions{})).Fence(ctx, autocommit), claimlock.ErrUsage)
	})
	t.Run("fence", func(t *testing.T) {
		lock, timeout := must(client.Lock(ctx, rand.Text(), claimlock.LockOptions{})), ""
		expect(t, transact(func(tx Tx) error {
			expect(t, lock.Fence(lock.Context(), tx, claimlock.IdleTimeout(time.Hour)), nil)
			return query(tx, &timeout, "SHOW idle_in_transaction_session_timeout")
		}), nil)
		if timeout != "1h" {
			t.Errorf("the idle timeout is %s", timeout)
		}
		must(lock.Release(ctx))
		key := rand.Text()
		_ = transact(func(tx Tx) error { // Only some drivers report that the commit was a rollback.
			expect(t, query(tx, new(int), insertOrder, key), nil)
			expect(t, lock.Fence(lock.Context(), tx), claimlock.ErrLeaseLost)
			return nil
		})
		if countOrders(key) != 0 {
			t.Error("a stale holder committed")
		}
	})
	t.Run("errors", func(t *testing.T) {
		// once runs a step under a new claim of the key, after applying a setting.
		once := func(request claimlock.Request, setting string) error {
			claim := begin(t, client, request)
			defer claim.Abandon(ctx, claimlock.AbandonOptions{NoEffect: true})
			return transact(func(tx Tx) error {
				expect(t, query(tx, new(string), "SELECT set_config("+cmp.Or(setting, "'application_name', ''")+", true)"), nil)
				_, err := claimlock.Once(ctx, claim, tx, "order", func(context.Context, Tx) (int, error) { return 1, nil })
				return err
			})
		}
		request := claimlock.Request{Key: rand.Text(), JSON: 1, OnLeaseOver: claimlock.TakeOver}
		expect(t, once(request, ""), nil)
		expect(t, once(claimlock.Request{Key: request.Key, JSON: 2, OnLeaseOver: claimlock.TakeOver}, ""), claimlock.ErrMismatch)
		other := must(db.BeginTx(ctx, nil))
		must(other.Exec("SELECT FROM claimlock_effects WHERE key = $1 FOR UPDATE", request.Key))
		expect(t, once(request, ""), claimlock.ErrInFlight)
		expect(t, other.Rollback(), nil)
		if err := once(request, "'search_path', ''"); !errors.Is(err, claimlock.ErrUsage) || !strings.Contains(err.Error(), "claimlock schema") {
			t.Errorf("without the schema: got %v", err)
		}
		switch err := once(request, "'transaction_read_only', 'on'").(type) {
		case *pgconn.PgError, pgdriver.Error:
		default:
			t.Errorf("got %v, want the driver's error", err)
		}

		lock := must(client.Lock(ctx, request.Key, claimlock.LockOptions{}))
		must(db.Exec("INSERT INTO claimlock_fences VALUES ('default', $1, $2)", request.Key, lock.FencingToken+1))
		expect(t, transact(func(tx Tx) error { return lock.Fence(ctx, tx) }), claimlock.ErrLeaseLost)
	})
}

func TestFenceLeaderAndGroup(t *testing.T) {
	check := func(resource string, fence func(*sql.Tx) error) {
		expect(t, transact(fence), nil)
		must(db.Exec("UPDATE claimlock_fences SET token = token + 1 WHERE tenant = 'default' AND resource = $1", resource))
		expect(t, transact(fence), claimlock.ErrLeaseLost)
	}
	ctx, name := t.Context(), rand.Text()
	expect(t, client.Lead(ctx, name, claimlock.LeadOptions{}, func(ctx context.Context, _ int64) error {
		check(name, func(tx *sql.Tx) error { return claimlock.FenceLeader(ctx, tx) })
		return nil
	}), nil)
	group := must(client.LockAll(ctx, []claimlock.Resource{{Name: name + "a"}, {Name: name + "b"}}, claimlock.LockOptions{}))
	check(name+"b", func(tx *sql.Tx) error { return group.Fence(ctx, tx) })
	expect(t, must(client.LockAll(ctx, nil, claimlock.LockOptions{})).Fence(ctx, db), nil)
}

func TestFenceHashedNameAndAdoptedLock(t *testing.T) {
	ctx, name, options := t.Context(), "Zoë"+rand.Text(), claimlock.LockOptions{FixedLease: true, Lease: time.Minute}
	hashed := fmt.Sprintf("utf8-sha256:%x", sha256.Sum256([]byte(name)))
	acme := must(claimlock.New(claimlock.Config{Endpoint: endpoint, Tenant: "acme"}))
	defer acme.Close()
	fence := func(lock *claimlock.Lock) error {
		return transact(func(tx *sql.Tx) error { return lock.Fence(ctx, tx) })
	}
	check := func(lock *claimlock.Lock) {
		t.Helper()
		expect(t, fence(lock), nil)
		row := must(db.Exec("DELETE FROM claimlock_fences WHERE (tenant, resource, token) = ('acme', $1, $2)", hashed, lock.FencingToken))
		if must(row.RowsAffected()) != 1 {
			t.Error("Fence did not record the token under the hashed name")
		}
	}
	for _, form := range []string{name, hashed} {
		lock := must(acme.TryLock(ctx, form, options))
		check(lock)
		adopted := must(client.AdoptLock(ctx, must(lock.HandOver())))
		expect(t, fence(lock), claimlock.ErrLeaseLost)
		check(adopted)
		must(adopted.Release(ctx))
	}
}

func TestStepAfterOwnCompletion(t *testing.T) {
	ledger, request := claimlocktest.NewClient(t, "--ledger-url", databaseURL), newRequest()
	claim := begin(t, ledger, request)
	must(db.Exec("SELECT claimlock.complete_response('default', '', $1, $2, 200)", request.Key, claim.Token))
	expect(t, claim.SaveCheckpoint(t.Context(), nil), claimlock.ErrLeaseLost)
	expect(t, claim.Context().Err(), nil)
	expect(t, transact(func(tx *sql.Tx) error { return refusedOnce(t, claim, tx) }), claimlock.ErrLeaseLost)
	expect(t, timeOut(t.Context(), claim), claimlock.ErrLeaseLost)
}

func refusedOnce(t *testing.T, claim *claimlock.Claim, tx any) error {
	_, err := claimlock.Once(t.Context(), claim, tx, "order", func(context.Context, any) (int, error) {
		t.Error("the work ran")
		return 0, nil
	})
	return err
}

type otherDatabase struct{}

func (otherDatabase) QueryText(context.Context, string, ...string) (string, error) {
	return "", errors.New("no such function")
}

// withoutIdentities removes the fields that tell one claim or lock from another in the database.
func withoutIdentities(ctx context.Context, method string, in, out any, cc *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if err := next(ctx, method, in, out, cc, opts...); err != nil {
		return err
	}
	switch out := out.(type) {
	case *pb.ClaimResponse:
		out.GetClaimed().Identity, out.GetClaimed().RequestDigest = nil, nil
	case *pb.AcquireLockResponse:
		out.GetAcquired().Tenant = new(pb.LockAcquired).Tenant
	}
	return nil
}

func TestRefusals(t *testing.T) {
	ctx, claim := t.Context(), begin(t, client, newRequest())
	faulty := must(claimlock.New(claimlock.Config{Endpoint: endpoint, DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(withoutIdentities)}}))
	defer faulty.Close()
	noSchema := must(db.BeginTx(ctx, nil))
	must(noSchema.Exec("SET LOCAL search_path = ''"))
	_, noRecover := claimlock.CallOnce(ctx, claim, db, "charge", claimlock.Call[string]{Run: charge(nil).Run})
	_, noTimeout := claimlock.CallOnce(claimlock.WithStarvationTimeout(ctx, 0), claim, db, "charge", charge(nil))
	orm := openGORM(db, &gorm.Config{}).WithContext(ctx)
	_, noReference := claimlock.ClaimFrom(ctx).Reference("charge")
	for _, test := range []struct {
		hint string
		err  error
	}{
		{"claimlock schema", refusedOnce(t, claim, noSchema)},
		{"Executor", refusedOnce(t, claim, databaseURL)},
		{"Executor", refusedOnce(t, claim, nil)},
		{"nil", refusedOnce(t, claim, (*sql.Tx)(nil))},
		{"nil", refusedOnce(t, claim, (*gorm.DB)(nil))},
		{"not open", refusedOnce(t, claim, bun.Tx{})},
		{"DryRun", refusedOnce(t, claim, orm.Session(&gorm.Session{DryRun: true}).Begin())},
		{"isolation", refusedOnce(t, claim, orm.Begin(&sql.TxOptions{Isolation: sql.LevelLinearizable}))},
		{"needs a transaction", orm.Connection(func(conn *gorm.DB) error { return refusedOnce(t, claim, conn) })},
		{"positive", noTimeout},
		{"PostgreSQL", refusedOnce(t, claim, otherDatabase{})},
		{"FailOpen", refusedOnce(t, nil, db)},
		{"FailOpen", noReference},
		{"Recover", noRecover},
		{"no identity", refusedOnce(t, begin(t, faulty, newRequest()), db)},
		{"no tenant", must(faulty.Lock(ctx, rand.Text(), claimlock.LockOptions{})).Fence(ctx, db)},
		{"shared", must(client.Lock(ctx, rand.Text(), claimlock.LockOptions{Shared: true})).Fence(ctx, db)},
		{"Lead", claimlock.FenceLeader(ctx, db)},
	} {
		if test.err == nil || !strings.Contains(test.err.Error(), test.hint) {
			t.Errorf("got %v, want an error that mentions %s", test.err, test.hint)
		}
	}
}
