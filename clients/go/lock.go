package claimlock

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

// NoWait, as [LockOptions.Wait], fails immediately if the lock is held.
const NoWait time.Duration = -1

// NoLockDelay, as [LockOptions.LockDelay], makes the lock available as soon as its lease expires.
const NoLockDelay time.Duration = -1

// LockOptions configure one acquisition. The zero value requests an exclusive lock with a 30 s lease.
type LockOptions struct {
	// Wait limits the time in the queue, after which the error is [ErrLockHeld]. Zero waits until the context is done.
	Wait time.Duration
	// Lease is how long the lock stays held without a renewal, as after a crash.
	Lease time.Duration
	// Holder is a human-readable name for the caller, by default "<hostname> pid <pid>".
	Holder string
	// Shared allows other shared holders, up to MaxHolders if that is not zero.
	Shared     bool
	MaxHolders int32
	// HoldAtLeast keeps the lock unavailable for this long after it was acquired, even if it is released sooner.
	HoldAtLeast time.Duration
	// LockDelay keeps the lock unavailable for this long after its lease expires, so that work can stop. The default
	// is 5 s, 10 s with EndOnClose, and none with FixedLease. See [NoLockDelay].
	LockDelay time.Duration
	// EndOnClose ends the lease when the connection closes, which frees the lock quickly after a crash. With a
	// LockDelay under 5 s, another holder can start before the client notices a broken connection.
	EndOnClose bool
	// Token identifies the acquisition. Leave it empty unless you retry a failed call yourself.
	Token string
	// FixedLease turns background renewal off: the lock expires after Lease, unless [Lock.Renew] extends it. It outlives
	// its client and process. It requires Lease, and cannot be combined with EndOnClose.
	FixedLease bool
	// Standby marks a wait that is meant to be long, so that it raises no alert for a stuck holder. FixedLease implies it.
	Standby bool
}

func (o LockOptions) validate() error {
	if o.FixedLease && (o.Lease <= 0 || o.EndOnClose) {
		return invalidArgument("FixedLease needs a positive Lease, and cannot be combined with EndOnClose")
	}
	return nil
}

// delays returns the caller's lock delay, or else the default, which the server may reduce.
func (o LockOptions) delays() (own, byDefault *durationpb.Duration) {
	switch {
	case o.LockDelay == NoLockDelay:
		return durationpb.New(0), nil
	case o.LockDelay != 0, o.FixedLease:
		return optionalDuration(o.LockDelay), nil
	case o.EndOnClose:
		return nil, durationpb.New(10 * time.Second)
	}
	return nil, durationpb.New(5 * time.Second)
}

// A Lock is renewed until it is released or lost, unless it has a [LockOptions.FixedLease].
type Lock struct {
	// FencingToken is higher than that of every earlier holder. Pass it to the protected resource, which should
	// reject tokens lower than the highest it has seen.
	FencingToken int64
	// Token identifies this acquisition.
	Token string

	lease  *lease
	tenant string // As the server resolved it.
	shared bool
	ctx    context.Context
	disown context.CancelCauseFunc // With a fixed lease: cancels ctx, but not the context of WithLock's work.

	hasDefaultDelay bool
}

// A lockUse says on whose behalf a lock is acquired. The zero value is a caller that manages the lock itself.
type lockUse struct{ runsWork, inGroup bool }

// Lock waits for the lock in FIFO order. ctx limits only the wait; the caller must call [Lock.Release],
// or let a fixed lease expire.
// It fails if the server is unreachable for the call timeout, unless the wait was well under way or a server or proxy
// has reported an outage.
func (c *Client) Lock(ctx context.Context, resource string, options LockOptions) (*Lock, error) {
	lock, err := c.lock(ctx, context.Background(), resource, options, lockUse{})
	if err != nil {
		return nil, err
	}
	return lock.withValues(ctx), nil
}

// withValues returns a handle whose context has the values of ctx. The client refers only to l, so a handle that is
// dropped, as by a throttle, does not retain its request until the lease expires.
func (l Lock) withValues(ctx context.Context) *Lock {
	l.ctx = valuesContext{l.ctx, context.WithoutCancel(ctx)}
	return &l
}

type valuesContext struct {
	context.Context
	values context.Context
}

func (c valuesContext) Value(key any) any {
	if value := c.Context.Value(key); value != nil { // context.Cause relies on this.
		return value
	}
	return c.values.Value(key)
}

// TryLock is like [Client.Lock], but returns [ErrLockHeld] instead of waiting.
func (c *Client) TryLock(ctx context.Context, resource string, options LockOptions) (*Lock, error) {
	options.Wait = NoWait
	return c.Lock(ctx, resource, options)
}

// WithLock waits for the lock, calls work and releases the lock. The context of work is cancelled when ctx is, or
// when the lock is lost. After a loss, the error matches [ErrLeaseLost] even if work returned nil.
// [Lock.HandOver] is not a loss: work can still use its context to send the ticket, and the lock is not released.
func (c *Client) WithLock(ctx context.Context, resource string, options LockOptions, work func(context.Context, *Lock) error) (err error) {
	lock, err := c.lock(ctx, ctx, resource, options, lockUse{runsWork: true})
	if err != nil {
		return err
	}
	defer lock.lease.cancel(nil)
	defer func() {
		lock.lease.working.Store(false)
		// Releasing a lost lock would skip its lock delay. If a release fails, the lease expires.
		loss := lock.Err()
		if loss == nil || loss == errHandedOver {
			_, loss = lock.Release(ctx)
		}
		if errors.Is(loss, ErrLeaseLost) && !errors.Is(err, loss) {
			err = errors.Join(err, loss)
		}
	}()
	if err := cmp.Or(lock.Err(), ctx.Err()); err != nil {
		return err
	}
	return work(lock.lease.ctx, lock)
}

// lock derives the lock's context from parent.
func (c *Client) lock(ctx, parent context.Context, name string, options LockOptions, use lockUse) (*Lock, error) {
	if err := options.validate(); err != nil {
		return nil, err
	}
	request := &pb.AcquireLockRequest{
		Tenant:      c.tenant,
		Resource:    resourceOf(name),
		LockToken:   cmp.Or(options.Token, rand.Text()),
		Holder:      cmp.Or(options.Holder, defaultHolder),
		Lease:       optionalDuration(options.Lease),
		MaxHolders:  options.MaxHolders,
		HoldAtLeast: optionalDuration(options.HoldAtLeast),
		MonitorWait: new(!options.Standby && !options.FixedLease),
	}
	request.LockDelay, request.DefaultLockDelay = options.delays()
	if options.Shared {
		request.Mode = pb.LockMode_LOCK_MODE_SHARED
	}
	l := &Lock{Token: request.LockToken, shared: options.Shared, hasDefaultDelay: request.DefaultLockDelay != nil}
	ref := &pb.LockRef{Resource: request.Resource, LockToken: l.Token}
	release := func(ctx context.Context) error {
		_, err := l.release(ctx)
		return err
	}
	l.lease = &lease{
		client:      c,
		ref:         &pb.LeaseRef{Tenant: c.tenant, Kind: &pb.LeaseRef_Lock{Lock: ref}},
		duration:    options.Lease,
		fixed:       options.FixedLease,
		undelivered: use.inGroup,
		endOnClose:  options.EndOnClose,
		lockDelay:   request.LockDelay.AsDuration(),
		scoped:      use.runsWork,
		renewUnary:  func(ctx context.Context) error { return l.renew(ctx, 0) },
		onClose: func(ctx context.Context) error {
			if l.lease.working.Load() {
				return errStillRunning
			}
			c.mu.Lock()
			expires := l.lease.expires
			c.mu.Unlock()
			if l.lease.fixed && time.Now().After(expires) {
				return nil // Releasing would skip its lock delay.
			}
			return release(ctx)
		},
	}
	l.lease.working.Store(use.runsWork)
	a := acquisition{
		wait:    cmp.Or(options.Wait, math.MaxInt64),
		maxWait: time.Hour,
		hold:    func(g grant) bool { return l.hold(ctx, parent, g) },
		send: func(ctx context.Context, wait *durationpb.Duration) (grant, error) {
			request.Wait = wait
			return l.acquire(ctx, name, request)
		},
	}
	if options.Token == "" {
		a.rollback = release
	}
	if err := c.acquire(ctx, a); err != nil {
		return nil, err
	}
	return l, nil
}

func (l *Lock) hold(ctx, parent context.Context, g grant) bool {
	if !l.lease.start(parent, g, lossRecorder(ctx, l.FencingToken)) {
		return false
	}
	l.ctx = l.lease.ctx
	if l.lease.fixed {
		l.ctx, l.disown = context.WithCancelCause(l.ctx)
	}
	return true
}

func (l *Lock) acquire(ctx context.Context, name string, request *pb.AcquireLockRequest) (grant, error) {
	var response pb.AcquireLockResponse
	sent, err := l.lease.client.call(ctx, pb.CoordinationService_AcquireLock_FullMethodName, request, &response)
	if err != nil {
		return grant{}, err
	}
	switch outcome := response.Outcome.(type) {
	case *pb.AcquireLockResponse_Acquired:
		l.FencingToken, l.tenant = outcome.Acquired.FencingToken, outcome.Acquired.GetTenant()
		if l.lease.fixed { // No renewal will make up for the time in the queue.
			sent = earliest(sent.Add(outcome.Acquired.Waited.AsDuration()), time.Now())
		}
		return grant{sent, outcome.Acquired.LeaseLeft.AsDuration()}, nil
	case *pb.AcquireLockResponse_Held:
		held := outcome.Held
		return grant{}, &LockHeldError{name, held.Holders, int(held.QueueLength), held.RetryAfter.AsDuration()}
	case *pb.AcquireLockResponse_Lost:
		return grant{}, lostError(outcome.Lost)
	}
	return grant{}, unknownOutcome("AcquireLock")
}

// Context returns a context that is cancelled, with a [LeaseLostError] as its cause, when the lock is lost, released
// or handed over.
func (l *Lock) Context() context.Context { return l.ctx }

// Err returns nil while the lock is held, and a [LeaseLostError] afterwards. Unlike the context, it does not depend
// on a timer, so it is accurate immediately after the process was paused.
func (l *Lock) Err() error {
	defer l.lease.traceIdleExpiry()
	return l.lease.err()
}

// Release releases the lock and returns the remaining HoldAtLeast time. It returns [ErrLeaseLost] if the lock was no
// longer held. If ctx is done, it waits up to 1 s, and the release then continues in the background.
//
// A fixed lease that is lost or has expired is not released, so that its LockDelay applies. After [Lock.HandOver],
// Release does nothing and succeeds. It is therefore always safe to defer.
func (l *Lock) Release(ctx context.Context) (time.Duration, error) {
	if l.lease.fixed {
		if l.Err() == nil {
			l.lease.lose(errReleased) // The first loss stays, which decides a race with HandOver.
		}
		if loss := l.Err(); loss == errHandedOver {
			return 0, nil
		} else if loss != errReleased {
			return 0, loss
		}
	}
	var freeIn time.Duration
	err := l.lease.client.detached(ctx, func(ctx context.Context) (err error) {
		l.lease.lose(errReleased)
		freeIn, err = l.release(ctx)
		return err
	})
	if err != nil {
		l.lease.lose(errReleased)
		return 0, err
	}
	return freeIn, nil
}

func (l *Lock) release(ctx context.Context) (time.Duration, error) {
	c, ref := l.lease.client, l.lease.ref.GetLock()
	request := &pb.ReleaseLockRequest{Tenant: l.lease.ref.Tenant, Resource: ref.Resource, LockToken: ref.LockToken}
	var response pb.ReleaseLockResponse
	_, err := c.call(ctx, pb.CoordinationService_ReleaseLock_FullMethodName, request, &response)
	l.lease.traceOutcome(err, response.GetLost())
	released := response.GetReleased()
	return released.GetFreeIn().AsDuration(), outcomeError("ReleaseLock", err, released != nil, response.GetLost())
}

// spendToken returns nil once the server has confirmed that the token does not hold the lock, and never will.
func (c *Client) spendToken(ctx context.Context, name, token string) error {
	request := &pb.ReleaseLockRequest{Tenant: c.tenant, Resource: resourceOf(name), LockToken: token}
	var response pb.ReleaseLockResponse
	_, err := c.call(ctx, pb.CoordinationService_ReleaseLock_FullMethodName, request, &response)
	return outcomeError("ReleaseLock", err, response.Outcome != nil, nil)
}

// Renew extends the lock to lease from now, or to its original lease if that is zero, and returns the time left. It never
// shortens a lease. It returns [ErrLeaseLost] as soon as the lock is lost; after any other error, the lock remains valid
// until it expires. It is safe for concurrent use.
func (l *Lock) Renew(ctx context.Context, lease time.Duration) (time.Duration, error) {
	if err := l.Err(); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.lease.active, cancel)()
	err := l.renew(ctx, lease)

	defer l.lease.traceIdleExpiry()
	l.lease.client.mu.Lock()
	defer l.lease.client.mu.Unlock()
	l.lease.checkLocked()
	if err := cmp.Or(l.lease.loss, err); err != nil {
		return 0, err
	}
	return time.Until(l.lease.expires), nil
}

func (l *Lock) renew(ctx context.Context, lease time.Duration) error {
	c, ref := l.lease.client, l.lease.ref.GetLock()
	request := &pb.RenewLockRequest{
		Tenant: l.lease.ref.Tenant, Resource: ref.Resource, LockToken: ref.LockToken,
		Lease: optionalDuration(lease), HasDefaultLockDelay: l.hasDefaultDelay,
	}
	var response pb.RenewLockResponse
	sent, err := c.call(ctx, pb.CoordinationService_RenewLock_FullMethodName, request, &response)
	if err != nil {
		return err
	}
	return l.lease.apply(sent, &response)
}
