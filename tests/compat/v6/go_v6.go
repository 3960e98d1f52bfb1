// Uses what commit cdc01e61 added to the Go client. It is never edited.
//
// It needs application schema 3 in DATABASE_URL. The first try of the mail is lost, so only a resend can deliver it.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"go.opentelemetry.io/otel/trace/noop"

	claimlock "github.com/claimlock/claimlock/clients/go"
	claimlockotel "github.com/claimlock/claimlock/clients/go/otel"
)

const makeDue = "SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished WHERE name = 'v6-go'"

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func must[T any](value T, err error) T {
	check(err == nil, err)
	return value
}

type pool struct{ db *sql.DB }

func (pool) IsPool() bool { return true }

func (p pool) QueryText(ctx context.Context, statement string, args ...string) (text string, err error) {
	var values []any
	for _, arg := range args {
		values = append(values, arg)
	}
	err = p.db.QueryRowContext(ctx, statement, values...).Scan(&text)
	return text, err
}

type order struct{ Cents int }

type renamedOrder struct{ Amount int }

var references []string
var delivered = make(chan struct{})

func define[T any](db *sql.DB) *claimlock.Resumable[T, string] {
	return claimlock.NewResumable("v6-go", func(ctx context.Context, steps *claimlock.Steps, _ T) (string, error) {
		tx := must(db.Begin())
		must(claimlock.OnceIn(ctx, steps, tx, "order", func(context.Context, *sql.Tx) (int, error) { return 1, nil }))
		check(tx.Commit() == nil)
		return claimlock.CallOnceIn(ctx, steps, pool{db}, "mail", claimlock.Call[string]{
			Run: func(_ context.Context, try *claimlock.Try) (string, error) {
				if references = append(references, try.Reference); len(references) == 1 {
					return "", os.ErrDeadlineExceeded
				}
				close(delivered)
				return "sent", nil
			},
			Recover:      func(context.Context, string) (string, error) { return "", claimlock.ErrCallNotFound },
			ResendWithin: time.Hour,
		})
	}, claimlock.ResumableOptions{Strict: true})
}

func main() {
	ctx := context.Background()
	claimlockotel.Enable(noop.NewTracerProvider())
	client := must(claimlock.FromEnv(claimlock.Config{Tenant: "v6-go"}))
	defer client.Close()
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	checkout := define[order](db)
	claim, _, err := client.Begin(ctx, claimlock.Request{Key: "k"})
	_, err = checkout.Run(ctx, must(claim, err), db, order{7})
	check(errors.As(err, new(*claimlock.PendingError)), err)

	must(db.Exec(makeDue))
	counts := must(define[renamedOrder](db).Resume(ctx, db, claimlock.ResumeOptions{}))
	check(counts.Failed == 1 && len(references) == 1, counts, references)

	must(db.Exec(makeDue))
	functions := []claimlock.AnyResumable{checkout}
	var resumer *claimlock.Resumer = must(claimlock.StartResumer(ctx, pool{db}, claimlock.ResumerOptions{Concurrency: 2, StopTimeout: time.Minute}, functions...))
	select {
	case <-delivered:
	case <-time.After(time.Minute):
		panic("the resumer did not resend the mail")
	}
	check(resumer.Stop() == nil)
	check(must(checkout.Run(ctx, claim, db, order{7})) == "sent" && references[0] == references[1], references)
}
