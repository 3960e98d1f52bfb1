package claimlock

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
)

const minPollInterval = 10 * time.Millisecond

// A grant is a lease's remaining time, counted from when its request was sent.
type grant struct {
	sent time.Time
	left time.Duration
}

// expiry is slightly early, to allow for clock drift and late timers.
func (g grant) expiry() time.Time { return g.sent.Add(g.left - g.left/50) }

// An acquisition is a request for a claim or a lock.
type acquisition struct {
	// wait is the caller's total wait, and maxWait is the server's limit for one call.
	wait, maxWait time.Duration
	send          func(ctx context.Context, wait *durationpb.Duration) (grant, error)
	// hold starts the lease. It returns false if the client is closing.
	hold func(grant) bool
	// rollback undoes a grant that may not have been delivered. It is nil for a caller's own token,
	// which may belong to work that is still running.
	rollback func(context.Context) error
}

func (c *Client) acquire(ctx context.Context, a acquisition) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if !c.enter(&c.tasks) {
		return ErrClosed
	}
	defer c.tasks.Done()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(c.closing, func() { cancel(ErrClosed) })()

	g, err := c.poll(ctx, a)
	mayHold := err == nil || errors.Is(err, context.Canceled) || errors.Is(err, ErrClosed)
	if failure, ok := errors.AsType[*RPCError](err); ok {
		mayHold = !failure.noEffect
	}
	if err == nil && time.Since(g.sent) > g.left/3 {
		// The lease may have started long after the request was sent. A retry returns its remaining time at once.
		g, err = a.send(notNewWork(ctx, 0), nil)
	}
	if err == nil && a.hold(g) {
		return nil
	}
	if mayHold && !errors.Is(err, errNotSent) && a.rollback != nil {
		sent, done := context.WithTimeout(context.Background(), releaseWait/4)
		c.tasks.Go(func() {
			defer done()
			_ = a.rollback(context.WithoutCancel(ctx))
		})
		if errors.Is(err, context.Canceled) {
			<-sent.Done() // The process may be about to exit.
		}
	}
	if err == nil || context.Cause(ctx) == ErrClosed {
		return ErrClosed
	}
	return err
}

// poll spreads the wait over as many calls as it needs. The first call does not wait, so that it has the short
// attempt timeout that detects a dead connection.
func (c *Client) poll(ctx context.Context, a acquisition) (grant, error) {
	start := time.Now()
	if a.wait > 0 {
		ctx = notNewWork(ctx, a.wait)
	}
	for wait := time.Duration(0); ; {
		sent := time.Now()
		g, err := a.send(ctx, optionalDuration(wait))
		left := a.wait - time.Since(start)
		if busy := errors.Is(err, ErrInFlight) || errors.Is(err, ErrLockHeld); !busy || a.wait <= 0 || left < minPollInterval {
			return g, err
		}
		// The server returns early when the deadline is near.
		if time.Since(sent) < wait/2 {
			if stopped := c.sleep(ctx, min(max(retryAfter(err), minPollInterval), left)); stopped != nil {
				return g, fmt.Errorf("%w: %w", stopped, err)
			}
		}
		wait = min(max(a.wait-time.Since(start), time.Millisecond), a.maxWait)
	}
}
