package claimlock

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"log/slog"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const (
	watchLockMethod = "/claimlock.v1.CoordinationService/WatchLock" // Not in the stubs; see buf.gen.yaml.
	watchWait       = 15 * time.Second
	minRetryDelay   = 100 * time.Millisecond
	stableTerm      = 5 * time.Second // A longer term resets the backoff.
)

// LeadOptions configure a candidate. Holder, Lease, LockDelay and EndOnClose are as in [LockOptions].
type LeadOptions struct {
	Holder     string        // Observers see it, so it can be the candidate's address.
	Lease      time.Duration // The default is 15 s.
	LockDelay  time.Duration
	EndOnClose bool
	Grace      time.Duration // How long the lease is still renewed for cancelled work. The default is 30 s.
	OnError    func(error)   // Receives the errors that Lead does not return. The default logs a warning.
}

// Lead campaigns for the exclusive lock name, and calls work with its fencing token as the term. If the lease is lost,
// it cancels the context of work. After a loss or an error from work, it campaigns again once work has returned.
//
// It returns nil when work does so as the leader, and an error if ctx is done, the client is closed, or the request
// is invalid or not authorized. It never returns before work has. [FenceLeader] protects the work's transactions.
func (c *Client) Lead(ctx context.Context, name string, options LeadOptions, work func(ctx context.Context, term int64) error) error {
	retry := retrier{client: c, name: name, onError: options.OnError, ceiling: 5 * time.Second}
	for {
		lock, err := c.lock(reportOutages(ctx), ctx, name, LockOptions{
			Holder: options.Holder, Lease: cmp.Or(options.Lease, 15*time.Second), LockDelay: options.LockDelay, EndOnClose: options.EndOnClose,
			Standby: true,
		}, lockUse{runsWork: true})
		if isFatal(err) {
			return err
		}
		if elected := time.Now(); err == nil {
			if err = lock.runTerm(ctx, cmp.Or(options.Grace, 30*time.Second), work, retry.report); err == nil {
				return nil
			}
			if time.Since(elected) > stableTerm {
				retry.delay = 0
			}
		}
		retry.report(ctx, err)
		if err := retry.wait(ctx); err != nil {
			return err
		}
	}
}

// runTerm returns nil only if work succeeded before any loss or cancellation.
func (l *Lock) runTerm(ctx context.Context, grace time.Duration, work func(context.Context, int64) error, report func(context.Context, error)) error {
	returned := make(chan struct{})
	defer context.AfterFunc(ctx, func() {
		select {
		case <-returned:
		case <-time.After(grace):
			l.lease.lose(&LeaseLostError{Reason: LossNotRenewed, Detail: "cancelled work outlasted its grace period"})
		}
	})()
	defer func() {
		close(returned)
		l.lease.working.Store(false)
		if l.Err() == nil { // Releasing a lost lock would skip its lock delay.
			_, err := l.Release(ctx)
			report(ctx, err)
		}
	}()
	if err := cmp.Or(l.Err(), ctx.Err()); err != nil {
		return err
	}
	err := work(context.WithValue(l.Context(), leaderKey{}, l), l.FencingToken)
	loss := l.Err()
	if loss != nil && !errors.Is(err, loss) && !errors.Is(err, context.Canceled) {
		report(ctx, err)
	}
	return cmp.Or(loss, err, ctx.Err())
}

// A Leader is a lock's exclusive holder. It is a routing hint, not permission to act.
type Leader struct {
	Holder       string
	FencingToken int64
}

// Leader returns the current leader, or nil if there is none.
func (c *Client) Leader(ctx context.Context, name string) (*Leader, error) {
	return c.watch(ctx, name, 0, 0)
}

// ObserveOptions configure an observer.
type ObserveOptions struct {
	OnError func(error) // Receives the errors that are retried. The default logs a warning.
}

// Observe yields the current leader and then each change, with nil for a vacancy. It may skip a short term. An error
// is the last item: ctx is done, the client is closed, or the request is invalid or not authorized.
func (c *Client) Observe(ctx context.Context, name string, options ObserveOptions) iter.Seq2[*Leader, error] {
	return func(yield func(*Leader, error) bool) {
		retry := retrier{client: c, name: name, onError: options.OnError, ceiling: time.Second}
		for started, known, wait := false, int64(0), time.Duration(0); ; {
			sent := time.Now()
			leader, err := c.watch(reportOutages(ctx), name, known, wait)
			if err == nil {
				wait, retry.delay = watchWait, 0
				token := cmp.Or(leader, &Leader{}).FencingToken
				if started && token == known {
					err = c.sleep(ctx, minRetryDelay-time.Since(sent))
				} else if !yield(leader, nil) {
					return
				}
				started, known = true, token
			} else if !isFatal(err) {
				if failure, ok := err.(*RPCError); !ok || failure.Reason != "DRAINING" {
					retry.report(ctx, err)
				}
				wait, err = 0, retry.wait(ctx) // A call without a wait detects a dead connection sooner.
			}
			if err != nil {
				yield(nil, err)
				return
			}
		}
	}
}

func (c *Client) watch(ctx context.Context, name string, known int64, wait time.Duration) (*Leader, error) {
	request := &pb.WatchLockRequest{Tenant: c.tenant, Resource: resourceOf(name), KnownFencingToken: known, Wait: optionalDuration(wait)}
	var response pb.WatchLockResponse
	if _, err := c.call(ctx, watchLockMethod, request, &response); err != nil || response.Holder == nil {
		return nil, err
	}
	return &Leader{response.Holder.Holder, response.Holder.FencingToken}, nil
}

func isFatal(err error) bool {
	e, ok := err.(*RPCError)
	return ok && (e.Code == codes.InvalidArgument || e.Code == codes.Unauthenticated || e.Code == codes.PermissionDenied)
}

// A retrier reports the errors of a candidate or observer, and backs off.
type retrier struct {
	client         *Client
	name           string
	onError        func(error)
	delay, ceiling time.Duration
}

func (r *retrier) report(ctx context.Context, err error) {
	_, isRPC := err.(*RPCError)
	closed := r.client.closing.Err() != nil && (isRPC || errors.Is(err, ErrClosed) || errors.Is(err, ErrLeaseLost))
	switch deadline, ok := ctx.Deadline(); {
	case ok && time.Until(deadline) < minAttemptTime && errors.Is(err, context.DeadlineExceeded): // A call can time out just before ctx.
	case err == nil, errors.Is(err, ctx.Err()), closed: // A shutdown is not a failure.
	case r.onError != nil:
		r.onError(err)
	default:
		slog.WarnContext(ctx, "claimlock: leader election error", "name", r.name, "error", err)
	}
}

func (r *retrier) wait(ctx context.Context) error {
	r.delay = min(max(2*r.delay, minRetryDelay), r.ceiling)
	if r.client.closing.Err() != nil {
		return cmp.Or(ctx.Err(), ErrClosed)
	}
	return r.client.sleep(ctx, max(minRetryDelay, r.delay-rand.N(r.delay/2)))
}
