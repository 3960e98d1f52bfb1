// Package claimlock is the Go client for Claimlock, a service for idempotency keys and distributed locks.
//
// [Do] runs a function once per key and replays its result. [Client.Middleware] and [Client.UnaryServerInterceptor]
// do the same for HTTP handlers and gRPC methods. [Client.WithLock], [Client.Lock] and [Client.TryLock] acquire
// locks with fencing tokens. The client renews every lease that it holds, unless it is a [LockOptions.FixedLease], and
// cancels the holder's context if one is lost.
//
// With PostgreSQL, [Once] and [CallOnce] keep a crash from repeating an effect, a [Resumable] finishes the work that a crash
// interrupted, and [Lock.Fence] rejects stale holders.
package claimlock

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// releaseWait is how long a cancelled caller waits for a release, which would be lost if the process then exited.
	releaseWait = time.Second
	// stopWait is how long Close waits for cancelled work to return.
	stopWait = 2 * time.Second
)

// A Client is safe for concurrent use. Create one per process, and close it before the process exits.
type Client struct {
	tenant           string
	tenantConfigured bool // Even if it is empty.
	ignoredVariables string
	timeout          time.Duration
	credentials      *credentialSource
	pool             *pool
	renewals         *pool        // Keeps renewals from queueing behind other calls.
	otherCalls       atomic.Int64 // Calls in progress, except renewals.
	breaker          breaker
	limiter          limiter
	shedsLoad        bool

	lifetime
	setClosing, setClosed context.CancelFunc
	closeOnce             sync.Once
	loops                 sync.WaitGroup // Goroutines that Close stops.

	// Guarded by mu, like the state of leases and streams.
	leases    map[*lease]struct{}
	keepAlive keepAlive
}

// A lifetime limits background work. A client's ends with Close, and that of resumers with the process.
type lifetime struct {
	mu              sync.Mutex
	closing, closed context.Context // Done when Close starts, and when it stops waiting for tasks.
	tasks           sync.WaitGroup  // Calls that Close lets finish.
	lateWrites      lateWrites
}

var resumerLifetime = &lifetime{closing: context.Background(), closed: context.Background()}

// New returns a client that connects on first use. It does not take its settings from the environment; see [FromEnv].
// If CLAIMLOCK_TENANT is set and not empty, it requires [Config.Tenant].
func New(config Config) (*Client, error) {
	if config.CallTimeout < 0 {
		return nil, fmt.Errorf("claimlock: negative call timeout %v", config.CallTimeout)
	}
	targets, secure, err := config.parseEndpoints()
	if err := cmp.Or(err, config.checkTenant()); err != nil {
		return nil, fmt.Errorf("claimlock: %w", err)
	}
	credentials, err := newCredentialSource(config, secure)
	if err != nil {
		return nil, fmt.Errorf("claimlock: %w", err)
	}
	c := &Client{
		tenantConfigured: config.Tenant != "",
		ignoredVariables: config.ignoredVariables(),
		timeout:          cmp.Or(config.CallTimeout, 10*time.Second),
		credentials:      credentials,
		shedsLoad:        !config.DisableLoadShedding,
		pool:             newPool(targets, config.DialOptions),
		leases:           map[*lease]struct{}{},
	}
	if config.Tenant != EmptyTenant {
		c.tenant = config.Tenant
	}
	c.renewals = c.pool.secondary()
	c.closing, c.setClosing = context.WithCancel(context.Background())
	c.closed, c.setClosed = context.WithCancel(context.Background())
	return c, nil
}

// Close stops all renewals, and cancels the context of every claim and lock. Those from [Client.Begin], [Client.Lock],
// [Client.TryLock] and [Client.LockAll] are left to expire, because their work may still be running.
//
// Work that the client runs, as in [Do], [Client.WithLock] or middleware, gets up to 2 s to return. Its lock is then
// released, or its unfinished claim abandoned. If it is still running, its lease is left to expire and Close returns an
// error. Shut down servers and schedulers first.
//
// Results that are not stored yet are retried. Close takes at most the call timeout. It returns the first of its calls
// that failed; that lease then expires. It also retries what [CallOnce] could not write, and logs a failure, so close
// the database's pool afterwards.
func (c *Client) Close() (err error) {
	c.closeOnce.Do(func() {
		c.mu.Lock()
		c.setClosing()
		for l := range c.leases {
			l.loseLocked(&LeaseLostError{Reason: LossReleased, Detail: "the client was closed"})
			if !l.scoped && !l.undelivered && !l.completing.Load() {
				continue
			}
			c.tasks.Go(func() {
				l.awaitWork(min(stopWait, c.timeout/2))
				if failure := l.onClose(context.Background()); failure != nil && !errors.Is(failure, ErrLeaseLost) {
					c.mu.Lock()
					defer c.mu.Unlock()
					err = cmp.Or(err, failure)
				}
			})
		}
		c.mu.Unlock()

		stop := sync.OnceFunc(func() {
			c.setClosed()
			c.pool.close()
			c.renewals.close()
		})
		defer time.AfterFunc(c.timeout, stop).Stop()
		c.tasks.Wait()
		stop()
		c.loops.Wait()
	})
	return err
}

// enter adds one to the group unless the client is closing, in which case Close may already be waiting for it.
func (c *lifetime) enter(group *sync.WaitGroup) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.Err() != nil {
		return false
	}
	group.Add(1)
	return true
}

// background starts a task that keeps the values of ctx but outlives its cancellation.
func (c *Client) background(ctx context.Context, task func(context.Context) error) <-chan error {
	result := make(chan error, 1)
	if !c.enter(&c.tasks) {
		result <- ErrClosed
		return result
	}
	go func() {
		defer c.tasks.Done()
		result <- task(context.WithoutCancel(ctx))
	}()
	return result
}

// detached runs a background task and waits for it until ctx is done and releaseWait has passed.
func (c *Client) detached(ctx context.Context, task func(context.Context) error) error {
	return awaitTask(ctx, c.background(ctx, task))
}

func awaitTask(ctx context.Context, result <-chan error) error {
	select {
	case err := <-result:
		return err
	case <-time.After(releaseWait):
	}
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// sleep returns early with an error if ctx is done or the client is closed.
func (c *lifetime) sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-c.closed.Done():
		return ErrClosed
	}
}
