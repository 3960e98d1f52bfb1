package effects

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"strings"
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
		Run:     func(context.Context, *claimlock.Try) (Charge, error) { return newCharge("pi_1", true), respond() },
		Recover: func(context.Context, string) (Charge, error) { return newCharge("pi_1", true), respond() },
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
		"unexported field":            {db, struct{ Currency, cents any }{"usd", 500}},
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

// leaveDue leaves a function unfinished and due, and returns its key.
func leaveDue[In, Out any](t *testing.T, function *claimlock.Resumable[In, Out], input In) string {
	request := newRequest()
	_, err := function.Run(t.Context(), begin(t, client, request), db, input)
	expect(t, err, claimlock.ErrInFlight)
	makeDue(request.Key)
	return request.Key
}

// tests/system/effects has the rest of the resumer's behaviour.
func TestResumerRecipe(t *testing.T) {
	respond := func() error { return errTimeout }
	checkout := newResumable(newShop(db, db, func() error { return respond() }).PlaceOrder)
	leaveDue(t, checkout, 100)
	leaveDue(t, checkout, 100)
	respond = func() error { panic("bug") }
	limited, before := must(checkout.Resume(t.Context(), db, claimlock.ResumeOptions{Limit: 1})), countOrders("pi_1")
	started := make(chan struct{})
	respond = func() error { close(started); return nil }
	expect(t, serveAndResume(t.Context(), checkout, db, func() error { <-started; return nil }), nil)
	if orders := countOrders("pi_1") - before; limited != (claimlock.ResumeCounts{Failed: 1}) || orders != 1 {
		t.Errorf("got %+v, and then %d orders", limited, orders)
	}
}

func TestRenamedMember(t *testing.T) {
	type old struct{ Cents int }
	type renamed struct{ AmountCents int }
	for _, subject := range []string{"input", "result"} {
		name, ordered := rand.Text(), 0
		paid := claimlock.Call[old]{
			Run:     func(context.Context, *claimlock.Try) (old, error) { return old{4200}, nil },
			Recover: func(context.Context, string) (old, error) { return old{}, errTimeout },
		}
		cents := map[string]int{"input": 4200}[subject]
		key := leaveDue(t, claimlock.NewResumable(name, func(ctx context.Context, steps *claimlock.Steps, _ old) (old, error) {
			return must(claimlock.CallOnceIn(ctx, steps, db, "charge", paid)), errTimeout
		}, claimlock.ResumableOptions{Strict: false}), old{cents})
		for _, isStrict := range []any{nil, true, false} {
			makeDue(key)
			want := map[any]int{false: 1}[isStrict]
			counts := must(claimlock.NewResumable(name, func(ctx context.Context, steps *claimlock.Steps, _ renamed) (int, error) {
				_, err := claimlock.CallOnceIn(ctx, steps, db, "charge", claimlock.Call[renamed]{
					Run:     func(context.Context, *claimlock.Try) (renamed, error) { return renamed{}, errTimeout },
					Recover: func(context.Context, string) (renamed, error) { return renamed{}, errTimeout },
				})
				if err == nil {
					ordered++
				}
				return 0, err
			}, claimlock.ResumableOptions{Strict: isStrict}).Resume(t.Context(), db, claimlock.ResumeOptions{}))
			if counts.Finished != want || ordered != want {
				t.Errorf("%s, strict %v: got %+v and %d orders", subject, isStrict, counts, ordered)
			}
		}
		if !logs.matches("WARN claimlock: the stored " + subject + ` of .* has the member \$.Cents`) {
			t.Errorf("no warning names the member of the %s", subject)
		}
	}
}

func TestBareStepRefusesOnlyARename(t *testing.T) {
	type stored struct{ ID, Cents int }
	request := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	expect(t, bareCall(t, request, stored{1, 4200}), nil)
	expect(t, bareCall(t, request, struct{ ID int }{}), nil)
	expect(t, bareCall(t, request, struct{ ID, Cents, Fee int }{}), nil)
	expect(t, bareCall(t, request, struct{ ID, Amount int }{}), claimlock.ErrUsage)
	expect(t, bareCall(t, request, struct{ ID, Amount int }{}), claimlock.ErrUsage) // A second call would have succeeded.
}

func bareCall[T any](t *testing.T, request claimlock.Request, result T) error {
	claim := begin(t, client, request)
	defer claim.Abandon(t.Context(), claimlock.AbandonOptions{})
	_, err := claimlock.CallOnce(t.Context(), claim, db, "charge", claimlock.Call[T]{
		Run:     func(context.Context, *claimlock.Try) (T, error) { return result, nil },
		Recover: func(context.Context, string) (T, error) { return result, nil },
	})
	return err
}

func TestRefusedResumer(t *testing.T) {
	conn, checkout := must(db.Conn(t.Context())), newCheckout(Shop{})
	defer conn.Close()
	for _, test := range []struct {
		db        any
		functions []claimlock.AnyResumable
	}{
		{conn, []claimlock.AnyResumable{checkout}},
		{struct{ claimlock.Executor }{}, []claimlock.AnyResumable{checkout}},
		{db, []claimlock.AnyResumable{checkout, checkout}},
		{db, nil},
	} {
		_, err := claimlock.StartResumer(t.Context(), test.db, claimlock.ResumerOptions{}, test.functions...)
		expect(t, err, claimlock.ErrUsage)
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
