package claimlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

const maxGroupSize = 1000

// A Resource is one lock of a group. Shared and MaxHolders are as in [LockOptions].
type Resource struct {
	Name       string
	Shared     bool
	MaxHolders int32
}

// A LockGroup is renewed until it is released or one of its locks is lost. The others are then left to expire.
// With a [LockOptions.FixedLease], it is renewed only while it is being acquired, and by [LockGroup.Renew].
type LockGroup struct {
	FencingTokens map[string]int64 // By each name as given. Tokens of different resources are not comparable.

	client *Client
	locks  []*Lock
	ctx    context.Context
	cancel context.CancelCauseFunc
	loss   error // Guarded by client.mu.
}

// LockAll acquires all of up to 1,000 locks, or none. It takes them one at a time in a fixed order, which prevents
// deadlocks, and options.Wait is the total for all. Equal resources are one lock, and an empty group is never lost.
// Token, HoldAtLeast, Shared and MaxHolders must not be set in options.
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

// distinctResources returns one resource for each lock, in the byte order of the names that are sent.
func distinctResources(resources []Resource) ([]Resource, error) {
	byName := map[string]Resource{}
	for _, r := range resources {
		name := resourceOf(r.Name)
		if first, repeated := byName[name]; !repeated {
			byName[name] = r
		} else if r.Shared != first.Shared || r.MaxHolders != first.MaxHolders {
			return nil, invalidArgument(fmt.Sprintf("a lock group has %q twice, with different options", r.Name))
		}
	}
	if len(byName) > maxGroupSize {
		return nil, invalidArgument(fmt.Sprintf("a lock group takes at most %d distinct resources, but got %d", maxGroupSize, len(byName)))
	}
	var distinct []Resource
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		distinct = append(distinct, byName[name])
	}
	return distinct, nil
}

func (c *Client) lockAll(ctx, parent context.Context, resources []Resource, options LockOptions, runsWork bool) (*LockGroup, error) {
	distinct, err := distinctResources(resources)
	if err := cmp.Or(err, options.validate()); err != nil {
		return nil, err
	}
	if options.Token != "" || options.HoldAtLeast != 0 || options.Shared || options.MaxHolders != 0 {
		return nil, invalidArgument("a lock group takes no Token or HoldAtLeast, and Shared and MaxHolders only per Resource")
	}
	g := &LockGroup{client: c, FencingTokens: map[string]int64{}}
	g.ctx, g.cancel = context.WithCancelCause(parent)
	if err = cmp.Or(g.acquire(ctx, distinct, options, runsWork), ctx.Err()); err == nil {
		err = g.deliver()
	}
	if err != nil {
		if !errors.Is(err, ErrClosed) {
			err = cmp.Or(g.Err(), err)
		}
		g.cancel(err)
		_ = g.releaseAll(ctx) // No work has started, so even a loss needs no lock delay.
		return nil, err
	}
	tokens := map[string]int64{}
	for _, l := range g.locks {
		tokens[l.lease.ref.GetLock().Resource] = l.FencingToken
		context.AfterFunc(l.Context(), func() { _ = g.Err() })
	}
	for _, r := range resources {
		g.FencingTokens[r.Name] = tokens[resourceOf(r.Name)]
	}
	return g, nil
}

// acquire is cancelled by the loss of a lock that it already holds.
func (g *LockGroup) acquire(ctx context.Context, resources []Resource, options LockOptions, runsWork bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	start, budget := time.Now(), options.Wait
	for _, r := range resources {
		options.Shared, options.MaxHolders = r.Shared, r.MaxHolders
		if budget > 0 {
			options.Wait = max(budget-time.Since(start), 1) // Zero would be unlimited.
		}
		l, err := g.client.lock(ctx, context.Background(), r.Name, options, lockUse{runsWork: runsWork, inGroup: true})
		if err != nil {
			return err
		}
		g.locks = append(g.locks, l)
		context.AfterFunc(l.Context(), cancel)
	}
	if options.FixedLease {
		return g.Renew(ctx, 0) // The caller gets the whole lease of every lock.
	}
	return nil
}

// deliver leaves fixed leases to the caller. It is atomic, so that Close releases either all of them or none.
func (g *LockGroup) deliver() error {
	g.client.mu.Lock()
	defer g.client.mu.Unlock()
	if err := g.errLocked(); err != nil {
		return err
	}
	for _, l := range g.locks {
		l.lease.undelivered = false
		if l.lease.fixed {
			l.lease.stopRenewals()
		}
	}
	return nil
}

// Context is like [Lock.Context]. Its cause is the first loss.
func (g *LockGroup) Context() context.Context { return g.ctx }

// Err is like [Lock.Err]. It returns the first loss.
func (g *LockGroup) Err() error {
	g.client.mu.Lock()
	defer g.client.mu.Unlock()
	return g.errLocked()
}

func (g *LockGroup) errLocked() error {
	if g.loss != nil {
		return g.loss
	}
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

// Renew is [Lock.Renew] for every lock of the group.
func (g *LockGroup) Renew(ctx context.Context, lease time.Duration) error {
	if err := g.Err(); err != nil {
		return err
	}
	errs := g.each(func(l *Lock) error {
		_, err := l.Renew(ctx, lease)
		return err
	})
	return cmp.Or(g.Err(), cmp.Or(errs...))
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
	if len(g.locks) == 0 {
		return nil // Even if the client is closed.
	}
	for _, l := range g.locks {
		l.lease.working.Store(false)
	}
	// One task covers all releases, so that Close cannot come between them.
	return g.client.detached(ctx, func(ctx context.Context) error {
		errs := g.each(func(l *Lock) error {
			l.lease.lose(&LeaseLostError{Reason: LossReleased, Detail: "the locks were released"})
			_, err := l.release(ctx)
			return err
		})
		// In an outage, every lock has the same error.
		return errors.Join(slices.CompactFunc(errs, func(a, b error) bool { return fmt.Sprint(a) == fmt.Sprint(b) })...)
	})
}

// each makes a call for all locks concurrently.
func (g *LockGroup) each(call func(*Lock) error) []error {
	var calls sync.WaitGroup
	errs := make([]error, len(g.locks))
	for i, l := range g.locks {
		calls.Go(func() { errs[i] = call(l) })
	}
	calls.Wait()
	return errs
}
