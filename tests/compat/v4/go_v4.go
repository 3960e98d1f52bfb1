// Uses what commit 01565665 added to the Go client. It is never edited.
//
// It must replay the results which that client stored in DATABASE_URL with RECORD set.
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
)

type executor func(context.Context, string, ...any) *sql.Row

func (query executor) QueryText(ctx context.Context, statement string, args ...string) (text string, err error) {
	var values []any
	for _, arg := range args {
		values = append(values, arg)
	}
	if err = query(ctx, statement, values...).Scan(&text); errors.Is(err, sql.ErrNoRows) {
		return "", nil
	}
	return text, err
}

var _ claimlock.Executor = executor(nil)
var _ = []error{claimlock.ErrUsage, &claimlock.PendingError{Reference: ""}}

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func must[T any](value T, err error) T {
	check(err == nil, err)
	return value
}

type charge struct{ Cents int64 }

func stored[A any](context.Context, A) (charge, error) {
	check(os.Getenv("RECORD") != "", "the step ran again")
	return charge{1<<62 + 1}, nil
}

func main() {
	ctx, idle := context.Background(), claimlock.IdleTimeout(time.Minute)
	client := must(claimlock.FromEnv(claimlock.Config{Tenant: "stored-go"}))
	defer client.Close()
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	claim, _, err := client.Begin(ctx, claimlock.Request{Key: "k", OnLeaseOver: claimlock.TakeOver})
	check(err == nil, err)

	call := claimlock.Call[charge]{Run: stored[*claimlock.Try], Recover: stored[string], RerunAfter: time.Hour}
	check(must(claimlock.CallOnce(ctx, claim, db, "charge", call)).Cents == 1<<62+1)
	_, err = claimlock.CallOnce(ctx, claim, executor(db.QueryRowContext), "new charge", claimlock.Call[string]{
		Run: func(_ context.Context, try *claimlock.Try) (string, error) {
			check(try.Reference == must(claim.Reference("new charge")))
			try.SetNoEffect()
			return "", os.ErrClosed
		},
		Recover: func(context.Context, string) (string, error) { return "", claimlock.ErrCallNotFound },
	})
	check(errors.Is(err, os.ErrClosed) && !errors.As(err, new(*claimlock.PendingError)), err)

	tx := must(db.Begin())
	custom := executor(tx.QueryRowContext)
	check(must(claimlock.Once(ctx, claim, tx, "order", stored[*sql.Tx], idle)).Cents == 1<<62+1)
	check(must(claimlock.Once(ctx, claim, custom, "new order", func(context.Context, executor) (int, error) { return 7, nil })) == 7)
	err = errors.Join(
		must(client.Lock(ctx, "report", claimlock.LockOptions{})).Fence(ctx, tx, idle),
		must(client.LockAll(ctx, []claimlock.Resource{{Name: "a"}, {Name: "b"}}, claimlock.LockOptions{})).Fence(ctx, custom),
		client.Lead(ctx, "scheduler", claimlock.LeadOptions{}, func(ctx context.Context, _ int64) error { return claimlock.FenceLeader(ctx, tx) }),
		tx.Commit(),
	)
	check(err == nil, err)
}
