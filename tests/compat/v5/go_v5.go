// Uses what commit 7cf57a88 added to the Go client. It is never edited.
//
// It must finish the function which that client left in DATABASE_URL with RECORD set.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
)

var _ error = claimlock.ErrPoolStarved

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func must[T any](value T, err error) T {
	check(err == nil, err)
	return value
}

type order struct {
	Cents int64
	Item  string
}

func main() {
	ctx := claimlock.WithStarvationTimeout(context.Background(), time.Minute)
	client := must(claimlock.FromEnv(claimlock.Config{Tenant: "stored-go"}))
	defer client.Close()
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	record, input, charged := os.Getenv("RECORD") != "", order{1<<62 + 1, "thé"}, []string{}

	checkout := claimlock.NewResumable("stored-go", func(ctx context.Context, steps *claimlock.Steps, in order) (order, error) {
		cents, err := claimlock.CallOnceIn(ctx, steps, db, "charge", claimlock.Call[int64]{
			Run: func(context.Context, *claimlock.Try) (int64, error) {
				charged = append(charged, steps.Scope+steps.Key)
				return in.Cents, nil
			},
			Recover: func(context.Context, string) (int64, error) { return in.Cents, nil },
		})
		if err != nil || record {
			return order{}, errors.Join(err, os.ErrClosed)
		}
		tx := must(db.Begin())
		defer tx.Rollback()
		insert := func(context.Context, *sql.Tx) (order, error) { return order{cents, in.Item}, nil }
		placed, err := claimlock.OnceIn(ctx, steps, tx, "order", insert, claimlock.IdleTimeout(time.Minute))
		return placed, errors.Join(err, tx.Commit())
	}, claimlock.ResumableOptions{Delay: time.Hour, GiveUpAfter: 48 * time.Hour})
	run := func(key string) (order, error) {
		claim, _, err := client.Begin(ctx, claimlock.Request{Key: key, OnLeaseOver: claimlock.TakeOver})
		return checkout.Run(ctx, must(claim, err), db, input)
	}

	if record {
		_, err := run("stored")
		check(errors.As(err, new(*claimlock.PendingError)), err)
		return
	}
	counts := must(checkout.Resume(ctx, db, claimlock.ResumeOptions{Limit: 5}))
	check(counts.Finished == 1 && counts.Failed == 0, counts)
	check(must(run("stored")) == input && must(run("new")) == input)
	played := must(claimlocktest.Rehearse(ctx, checkout, input, claimlocktest.RehearseOptions{Key: "k", Scope: "s", NoCrashes: false}))
	check(played.Result == input && fmt.Sprint(played.Steps, played.ResumerCalls, charged) == "[charge order] [] [new sk]", played, charged)
}
