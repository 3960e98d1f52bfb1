package claimlock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	maxGroupSize = 1000
	maxUnbatched = 16 // A group of up to this many locks is acquired one at a time.
	batchSize    = 64
)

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

// LockAll acquires all of up to 1,000 locks, or none. It waits for them in a fixed order, which prevents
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
		context.AfterFunc(l.Context(), func() { _ = g.err() })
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
	use := lockUse{runsWork: runsWork, inGroup: true}
	keep := func(l *Lock) {
		g.locks = append(g.locks, l)
		context.AfterFunc(l.Context(), cancel)
	}
	for batching := len(resources) > maxUnbatched; len(g.locks) < len(resources); {
		rest := resources[len(g.locks):]
		// Equal groups queue for their first lock instead of competing for the others.
		if batching && len(g.locks) > 0 && (budget == 0 || time.Since(start) < budget) {
			var err error
			if batching, err = g.client.tryBatch(ctx, rest[:min(len(rest), batchSize)], options, use, keep); err != nil {
				return err
			}
			continue
		}
		options.Shared, options.MaxHolders = rest[0].Shared, rest[0].MaxHolders
		if budget > 0 {
			options.Wait = max(budget-time.Since(start), 1) // Zero would be unlimited.
		}
		l, err := g.client.lock(ctx, context.Background(), rest[0].Name, options, use)
		if err != nil {
			return err
		}
		keep(l)
	}
	if options.FixedLease {
		return g.Renew(ctx, 0) // The caller gets the whole lease of every lock.
	}
	return nil
}

// tryBatch tries the locks at once, without waiting, keeps those before the first that is not granted, and reports
// whether that is all of them. It releases all other tokens: even a refused one may have a request in flight. It fails
// unless the server confirms that, because waiting for a lock while a later one may be held could deadlock.
func (c *Client) tryBatch(ctx context.Context, batch []Resource, options LockOptions, use lockUse, keep func(*Lock)) (bool, error) {
	if !c.enter(&c.tasks) { // Close waits for the releases.
		return false, ErrClosed
	}
	defer c.tasks.Done()
	tokens, tries := make([]string, len(batch)), make([]func() *Lock, len(batch))
	for i, r := range batch {
		tokens[i] = rand.Text()
		options := options
		options.Shared, options.MaxHolders, options.Token, options.Wait = r.Shared, r.MaxHolders, tokens[i], NoWait
		tries[i] = sync.OnceValue(func() *Lock {
			// An error that persists is reported when the lock is requested singly.
			l, _ := c.lock(speculative(ctx), context.Background(), r.Name, options, use)
			return l
		})
		go tries[i]()
	}
	kept := 0
	for ; kept < len(batch) && tries[kept]() != nil; kept++ {
		keep(tries[kept]())
	}
	if kept == len(batch) {
		return true, nil
	}
	released := make(chan error, 1)
	c.tasks.Go(func() {
		released <- cmp.Or(concurrently(len(batch)-kept, func(i int) error {
			if l := tries[kept+i](); l != nil {
				l.lease.working.Store(false)
				l.lease.lose(errReleased)
			}
			return c.spendToken(context.WithoutCancel(ctx), batch[kept+i].Name, tokens[kept+i])
		})...)
	})
	err := awaitTask(ctx, released)
	if c.closing.Err() != nil {
		return false, ErrClosed
	}
	return false, cmp.Or(ctx.Err(), err)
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
	loss := g.err()
	for _, l := range g.locks {
		l.lease.traceIdleExpiry()
	}
	return loss
}

func (g *LockGroup) err() error {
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
	return concurrently(len(g.locks), func(i int) error { return call(g.locks[i]) })
}

func concurrently(count int, call func(int) error) []error {
	var calls sync.WaitGroup
	errs := make([]error, count)
	for i := range count {
		calls.Go(func() { errs[i] = call(i) })
	}
	calls.Wait()
	return errs
}
