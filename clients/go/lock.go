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
	// LockDelay keeps the lock unavailable for this long after its lease expires, so that work can stop.
	LockDelay time.Duration
	// EndOnClose ends the lease when the connection closes, which frees the lock quickly after a crash. Set
	// LockDelay to at least 5 s with it: otherwise the server may notice a broken connection before the client does.
	EndOnClose bool
	// Token identifies the acquisition. Leave it empty unless you retry a failed call yourself.
	Token string
}

// A Lock is renewed until it is released or lost.
type Lock struct {
	// FencingToken is higher than that of every earlier holder. Pass it to the protected resource, which should
	// reject tokens lower than the highest it has seen.
	FencingToken int64
	// Token identifies this acquisition.
	Token string

	lease  lease
	tenant string // As the server resolved it.
	shared bool
}

// Lock waits for the lock in FIFO order. ctx limits only the wait; the caller must call [Lock.Release].
// It fails if the server is unreachable for the call timeout, unless the wait was well under way or a server or proxy
// has reported an outage.
func (c *Client) Lock(ctx context.Context, resource string, options LockOptions) (*Lock, error) {
	return c.lock(ctx, context.WithoutCancel(ctx), resource, options, false)
}

// TryLock is like [Client.Lock], but returns [ErrLockHeld] instead of waiting.
func (c *Client) TryLock(ctx context.Context, resource string, options LockOptions) (*Lock, error) {
	options.Wait = NoWait
	return c.Lock(ctx, resource, options)
}

// WithLock waits for the lock, calls work and releases the lock. The context of work is cancelled when ctx is, or
// when the lock is lost. After a loss, the error matches [ErrLeaseLost] even if work returned nil.
func (c *Client) WithLock(ctx context.Context, resource string, options LockOptions, work func(context.Context, *Lock) error) (err error) {
	lock, err := c.lock(ctx, ctx, resource, options, true)
	if err != nil {
		return err
	}
	defer func() {
		lock.lease.working.Store(false)
		// Releasing a lost lock would skip its lock delay. If a release fails, the lease expires.
		loss := lock.Err()
		if loss == nil {
			_, loss = lock.Release(ctx)
		}
		if errors.Is(loss, ErrLeaseLost) && !errors.Is(err, loss) {
			err = errors.Join(err, loss)
		}
	}()
	if err := cmp.Or(lock.Err(), ctx.Err()); err != nil {
		return err
	}
	return work(lock.Context(), lock)
}

// lock derives the lock's context from parent. runsWork is false if the caller manages the lock.
func (c *Client) lock(ctx, parent context.Context, resource string, options LockOptions, runsWork bool) (*Lock, error) {
	request := &pb.AcquireLockRequest{
		Tenant:      c.tenant,
		Resource:    resource,
		LockToken:   cmp.Or(options.Token, rand.Text()),
		Holder:      cmp.Or(options.Holder, defaultHolder),
		Lease:       optionalDuration(options.Lease),
		MaxHolders:  options.MaxHolders,
		HoldAtLeast: optionalDuration(options.HoldAtLeast),
		LockDelay:   optionalDuration(options.LockDelay),
	}
	if options.Shared {
		request.Mode = pb.LockMode_LOCK_MODE_SHARED
	}
	l := &Lock{Token: request.LockToken, shared: options.Shared}
	ref := &pb.LockRef{Resource: resource, LockToken: l.Token}
	release := func(ctx context.Context) error {
		_, err := l.release(ctx)
		return err
	}
	l.lease = lease{
		client:     c,
		ref:        &pb.LeaseRef{Tenant: c.tenant, Kind: &pb.LeaseRef_Lock{Lock: ref}},
		duration:   options.Lease,
		endOnClose: options.EndOnClose,
		lockDelay:  options.LockDelay,
		renewUnary: l.renew,
		onClose: func(ctx context.Context) error {
			if l.lease.working.Load() {
				return errStillRunning
			}
			return release(ctx)
		},
	}
	l.lease.working.Store(runsWork)
	a := acquisition{
		wait:    cmp.Or(options.Wait, math.MaxInt64),
		maxWait: time.Hour,
		hold:    func(g grant) bool { return l.lease.start(parent, g) },
		send: func(ctx context.Context, wait *durationpb.Duration) (grant, error) {
			request.Wait = wait
			return l.acquire(ctx, request)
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

func (l *Lock) acquire(ctx context.Context, request *pb.AcquireLockRequest) (grant, error) {
	var response pb.AcquireLockResponse
	sent, err := l.lease.client.call(ctx, pb.CoordinationService_AcquireLock_FullMethodName, request, &response)
	if err != nil {
		return grant{}, err
	}
	switch outcome := response.Outcome.(type) {
	case *pb.AcquireLockResponse_Acquired:
		l.FencingToken, l.tenant = outcome.Acquired.FencingToken, outcome.Acquired.GetTenant()
		return grant{sent, outcome.Acquired.LeaseLeft.AsDuration()}, nil
	case *pb.AcquireLockResponse_Held:
		held := outcome.Held
		return grant{}, &LockHeldError{request.Resource, held.Holders, int(held.QueueLength), held.RetryAfter.AsDuration()}
	case *pb.AcquireLockResponse_Lost:
		return grant{}, lostError(outcome.Lost)
	}
	return grant{}, unknownOutcome("AcquireLock")
}

// Context returns a context that is cancelled, with a [LeaseLostError] as its cause, when the lock is lost or released.
func (l *Lock) Context() context.Context { return l.lease.ctx }

// Err returns nil while the lock is held, and a [LeaseLostError] afterwards. Unlike the context, it does not depend
// on a timer, so it is accurate immediately after the process was paused.
func (l *Lock) Err() error { return l.lease.err() }

// Release releases the lock and returns the remaining HoldAtLeast time. It returns [ErrLeaseLost] if the lock was no
// longer held. If ctx is done, it waits up to 1 s, and the release then continues in the background.
func (l *Lock) Release(ctx context.Context) (time.Duration, error) {
	var freeIn time.Duration
	loss := &LeaseLostError{Reason: LossReleased, Detail: "the lock was released"}
	err := l.lease.client.detached(ctx, func(ctx context.Context) (err error) {
		l.lease.lose(loss)
		freeIn, err = l.release(ctx)
		return err
	})
	if err != nil {
		l.lease.lose(loss)
		return 0, err
	}
	return freeIn, nil
}

func (l *Lock) release(ctx context.Context) (time.Duration, error) {
	c, ref := l.lease.client, l.lease.ref.GetLock()
	request := &pb.ReleaseLockRequest{Tenant: c.tenant, Resource: ref.Resource, LockToken: ref.LockToken}
	var response pb.ReleaseLockResponse
	_, err := c.call(ctx, pb.CoordinationService_ReleaseLock_FullMethodName, request, &response)
	released := response.GetReleased()
	return released.GetFreeIn().AsDuration(), outcomeError("ReleaseLock", err, released != nil, response.GetLost())
}

func (l *Lock) renew(ctx context.Context) error {
	c, ref := l.lease.client, l.lease.ref.GetLock()
	request := &pb.RenewLockRequest{Tenant: c.tenant, Resource: ref.Resource, LockToken: ref.LockToken}
	var response pb.RenewLockResponse
	sent, err := c.call(ctx, pb.CoordinationService_RenewLock_FullMethodName, request, &response)
	if err != nil {
		return err
	}
	return l.lease.apply(sent, &response)
}
