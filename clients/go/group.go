package claimlock

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
)

// A Resource is one lock of a group. Shared and MaxHolders are as in [LockOptions].
type Resource struct {
	Name       string
	Shared     bool
	MaxHolders int32
}

// A LockGroup is renewed until it is released or one of its locks is lost. The others are then left to expire.
type LockGroup struct {
	FencingTokens map[string]int64 // By resource name. Tokens of different resources are not comparable.

	client *Client
	locks  []*Lock
	ctx    context.Context
	cancel context.CancelCauseFunc
	loss   error // Guarded by client.mu.
}

// LockAll acquires 1 to 64 locks, or none. It takes them one at a time in byte order, which prevents deadlocks, and
// options.Wait is the total for all. Token, HoldAtLeast, Shared and MaxHolders must not be set in options.
// ctx limits only the wait; the caller must call [LockGroup.Release].
func (c *Client) LockAll(ctx context.Context, resources []Resource, options LockOptions) (*LockGroup, error) {
	return c.lockAll(ctx, context.WithoutCancel(ctx), resources, options, false)
}

// WithLockAll is like [Client.WithLock] for the locks of [Client.LockAll].
func (c *Client) WithLockAll(ctx context.Context, resources []Resource, options LockOptions, work func(context.Context, *LockGroup) error) (err error) {
	g, err := c.lockAll(ctx, ctx, resources, options, true)
	if err != nil {
		return err
	}
	defer func() {
		for _, l := range g.locks {
			l.lease.working.Store(false)
		}
		if loss := g.Release(ctx); errors.Is(loss, ErrLeaseLost) && !errors.Is(err, loss) {
			err = errors.Join(err, loss)
		}
	}()
	return work(g.ctx, g)
}

func (c *Client) lockAll(ctx, parent context.Context, resources []Resource, options LockOptions, runsWork bool) (*LockGroup, error) {
	byName := map[string]Resource{}
	for _, r := range resources {
		byName[r.Name] = r
	}
	if n := len(resources); n < 1 || n > 64 || n != len(byName) {
		return nil, &RPCError{Code: codes.InvalidArgument, Message: "a lock group needs 1 to 64 resources, without duplicates"}
	}
	if options.Token != "" || options.HoldAtLeast != 0 || options.Shared || options.MaxHolders != 0 {
		return nil, &RPCError{Code: codes.InvalidArgument, Message: "a lock group takes no Token or HoldAtLeast, and Shared and MaxHolders only per Resource"}
	}
	g := &LockGroup{client: c, FencingTokens: map[string]int64{}}
	g.ctx, g.cancel = context.WithCancelCause(parent)
	waiting, stopWaiting := context.WithCancel(ctx)
	defer stopWaiting()
	start, budget := time.Now(), options.Wait
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		options.Shared, options.MaxHolders = byName[name].Shared, byName[name].MaxHolders
		if budget > 0 {
			options.Wait = max(budget-time.Since(start), 1) // Zero would be unlimited.
		}
		l, err := c.lock(waiting, context.Background(), name, options, runsWork)
		if err == nil {
			g.locks, g.FencingTokens[name] = append(g.locks, l), l.FencingToken
			context.AfterFunc(l.Context(), stopWaiting)
		}
		if !errors.Is(err, ErrClosed) {
			err = cmp.Or(g.Err(), err, ctx.Err())
		}
		if err != nil {
			g.cancel(err)
			_ = g.releaseAll(ctx) // No work has started, so even a loss needs no lock delay.
			return nil, err
		}
	}
	for _, l := range g.locks {
		context.AfterFunc(l.Context(), func() { _ = g.Err() })
	}
	return g, nil
}

// Context is like [Lock.Context]. Its cause is the first loss.
func (g *LockGroup) Context() context.Context { return g.ctx }

// Err is like [Lock.Err]. It returns the first loss.
func (g *LockGroup) Err() error {
	g.client.mu.Lock()
	defer g.client.mu.Unlock()
	for _, l := range g.locks {
		l.lease.checkLocked()
		g.loss = cmp.Or(g.loss, l.lease.loss)
	}
	if loss, lost := g.loss.(*LeaseLostError); lost {
		g.cancel(loss)
		for _, l := range g.locks {
			l.lease.loseLocked(loss)
		}
	}
	return g.loss
}

// Release releases every lock, like [Lock.Release]. If the group was lost or released, it only returns [LockGroup.Err].
func (g *LockGroup) Release(ctx context.Context) error {
	if err := g.Err(); err != nil {
		return err
	}
	g.cancel(&LeaseLostError{Reason: LossReleased, Detail: "the locks were released"})
	return g.releaseAll(ctx)
}

func (g *LockGroup) releaseAll(ctx context.Context) error {
	for _, l := range g.locks {
		l.lease.working.Store(false)
	}
	// One task covers all releases, so that Close cannot come between them.
	return g.client.detached(ctx, func(ctx context.Context) error {
		var releases sync.WaitGroup
		errs := make([]error, len(g.locks))
		for i, l := range g.locks {
			l.lease.lose(&LeaseLostError{Reason: LossReleased, Detail: "the locks were released"})
			releases.Go(func() { _, errs[i] = l.release(ctx) })
		}
		releases.Wait()
		return errors.Join(errs...)
	})
}
