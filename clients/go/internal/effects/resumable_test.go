package effects

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func newResumable[In, Out any](function func(context.Context, *claimlock.Steps, In) (Out, error)) *claimlock.Resumable[In, Out] {
	return claimlock.NewResumable(rand.Text(), function, claimlock.ResumableOptions{Delay: time.Hour})
}

func makeDue(key string) {
	must(db.Exec("UPDATE claimlock_resumables SET due_at = now() WHERE step->>'key' = $1", key))
}

// newShop returns a shop whose provider calls respond after each charge or lookup.
func newShop(app, calls *sql.DB, respond func() error) Shop {
	pay := claimlock.Call[Charge]{
		Run:     func(context.Context, *claimlock.Try) (Charge, error) { return Charge{ID: "pi_1"}, respond() },
		Recover: func(context.Context, string) (Charge, error) { return Charge{ID: "pi_1"}, respond() },
	}
	return Shop{
		Calls:    calls,
		Pay:      func(int) claimlock.Call[Charge] { return pay },
		Transact: func(_ context.Context, work func(*sql.Tx) error) error { return transactOn(app, work) },
		InsertOrder: func(ctx context.Context, tx *sql.Tx, charge Charge) (id int64, err error) {
			err = tx.QueryRowContext(ctx, "INSERT INTO orders (key) VALUES ($1) RETURNING id", charge.ID).Scan(&id)
			return id, err
		},
	}
}

func TestRefusedRun(t *testing.T) {
	tx, conn := must(db.Begin()), must(pgx.Connect(t.Context(), databaseURL))
	defer tx.Rollback()
	defer conn.Close(t.Context())
	must(conn.Exec(t.Context(), "BEGIN"))
	for want, test := range map[string]struct{ db, input any }{
		"has no claim":                {db, nil},
		"outside any transaction":     {tx, nil},
		"cannot run in a transaction": {conn, nil},
		"cannot be stored":            {db, make(chan int)},
		"the limit is 65536":          {db, strings.Repeat("x", 1<<16)},
	} {
		var claim *claimlock.Claim
		if want != "has no claim" {
			claim = begin(t, client, newRequest())
		}
		_, err := newResumable(func(ctx context.Context, steps *claimlock.Steps, _ any) (string, error) {
			return claimlock.CallOnceIn(ctx, steps, test.db, "charge", charge(func() error { return errTimeout }))
		}).Run(t.Context(), claim, test.db, test.input)
		if !errors.Is(err, claimlock.ErrUsage) || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

// Of four functions, the limit lets one panic, and the signal arrives during the next.
func TestStoppingResume(t *testing.T) {
	for name, schedule := range map[string]func(context.Context, time.Duration, func(context.Context)){"cron": runOnCron, "ticker": runOnTicker} {
		t.Run(name, func(t *testing.T) {
			respond := func() error { return errTimeout }
			checkout := newResumable(newShop(db, db, func() error { return respond() }).PlaceOrder)
			for range 4 {
				request := newRequest()
				_, err := checkout.Run(t.Context(), begin(t, client, request), db, 100)
				expect(t, err, claimlock.ErrInFlight)
				makeDue(request.Key)
			}
			respond = func() error { panic("bug") }
			limited, before := must(checkout.Resume(t.Context(), db, claimlock.ResumeOptions{Limit: 1})), countOrders("pi_1")
			schedule(t.Context(), time.Second, func(ctx context.Context) {
				respond = func() error {
					err := syscall.Kill(os.Getpid(), syscall.SIGTERM)
					<-ctx.Done()
					return err
				}
				resumeJob(checkout, db)(ctx)
			})
			if orders := countOrders("pi_1") - before; limited != (claimlock.ResumeCounts{Failed: 1}) || orders != 1 {
				t.Errorf("got %+v, and then %d orders", limited, orders)
			}
		})
	}
}

func TestResumerLosesItsConnection(t *testing.T) {
	ctx, request, mails := t.Context(), newRequest(), 0
	var calls any // Nil fails the caller's second step.
	checkout := newResumable(func(ctx context.Context, steps *claimlock.Steps, _ any) (string, error) {
		must(claimlock.CallOnceIn(ctx, steps, db, "first", charge(func() error { return nil })))
		return claimlock.CallOnceIn(ctx, steps, calls, "charge", charge(func() error { mails++; return nil }))
	})
	claim := begin(t, client, request)
	_, err := checkout.Run(ctx, claim, db, nil)
	expect(t, err, claimlock.ErrInFlight)
	for _, calls = range []any{must(pgx.ConnectConfig(ctx, configWith(killAfter("claimlock_intend")))), db} {
		makeDue(request.Key)
		must(checkout.Resume(ctx, db, claimlock.ResumeOptions{}))
	}
	if statement := logs.find(claim, operatorStatement); mails != 1 || statement == "" {
		t.Errorf("got %d calls, and the operator's statement %q", mails, statement)
	}
}
