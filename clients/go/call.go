package claimlock

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

const (
	// attemptTimeout keeps one frozen server from using up a call: 10 s is split into 2.5, 2.5 and 5 s.
	attemptTimeout = 2500 * time.Millisecond
	// Large requests get more time, because resending one that is only slow delays it further.
	timePerByte = 2 * time.Second / (1 << 20)
	// A timeout shorter than this says little about the connection.
	minUnresponsive = 500 * time.Millisecond
	minAttemptTime  = 20 * time.Millisecond
	maxBackoff      = 2 * time.Second
	// The server keeps a waiter's queue position for only 3 s.
	maxWaiterBackoff = 500 * time.Millisecond
	// A channel to a proxy that reports an outage is replaced, but not before this age.
	minProxyTime = 500 * time.Millisecond
)

// Invoke sends a unary CoordinationService RPC, such as [pb.CoordinationService_Claim_FullMethodName], with the
// client's credentials, timeout and retries. It does not fill in the tenant or a token, and renews nothing.
func (c *Client) Invoke(ctx context.Context, method string, request, response proto.Message) error {
	if method == watchLockMethod {
		ctx = context.WithValue(ctx, fullWaitKey{}, true)
	}
	_, err := c.call(ctx, method, proto.Clone(request), response)
	return err
}

// fullWaitKey marks a WatchLock that must not return early, as it does if the server may end it with OK.
type fullWaitKey struct{}

type waitEndKey struct{}

// notNewWork exempts calls from the limiter. They outlast outages and overload for as long as the caller waits.
func notNewWork(ctx context.Context, wait time.Duration) context.Context {
	return context.WithValue(ctx, waitEndKey{}, time.Now().Add(wait))
}

type speculativeKey struct{}

// speculative gives each call one attempt, outside the limiter.
func speculative(ctx context.Context) context.Context {
	return context.WithValue(notNewWork(ctx, 0), speculativeKey{}, true)
}

type shedKey struct{}

// shedAtOnce makes calls over the concurrency limit fail without waiting for a slot.
func shedAtOnce(ctx context.Context) context.Context { return context.WithValue(ctx, shedKey{}, true) }

type reportOutagesKey struct{}

// reportOutages ends a wait after one call timeout of failures, even if a server is reachable.
func reportOutages(ctx context.Context) context.Context {
	return context.WithValue(ctx, reportOutagesKey{}, true)
}

func isServerFailure(e *RPCError) bool { return e != nil && e.Reason != "" && e.Reason != "DRAINING" }

// call sends a request until it succeeds or runs out of time, and returns when the successful attempt was sent.
// A request's wait extends the timeout, and is reduced for each retry.
func (c *Client) call(ctx context.Context, method string, request, response proto.Message) (time.Time, error) {
	start := time.Now()
	wait := waitField(request)
	waits := (*wait).AsDuration() > 0
	waitEnd := start.Add((*wait).AsDuration())
	limit := c.deadline(ctx, waitEnd)
	callerWaitEnd, exempt := ctx.Value(waitEndKey{}).(time.Time)
	newWork := !exempt && !waits && acquires(method)
	limited := c.shedsLoad && newWork
	if !renews(method) {
		c.otherCalls.Add(1)
		defer c.otherCalls.Add(-1)
	}
	var (
		retries backoff
		last    *RPCError
		giveUp  time.Time
		reached bool // A failure has shown that the endpoint is right.
	)
	for {
		if limited && !c.limiter.start(time.Now(), last == nil) {
			if err := c.limiter.await(ctx, limit); err != nil {
				return start, err
			}
		}
		sent, deadline := time.Now(), limit
		timeout := max(attemptTimeout, time.Duration(proto.Size(request))*timePerByte, sent.Sub(start))
		if !waits && limit.Sub(sent) >= 2*timeout {
			deadline = sent.Add(timeout)
		}
		credentials := c.credentials.get(reloadInterval)
		err := ErrClosed // Reported to the limiter if an interceptor panics.
		func() {
			if limited {
				defer func() { c.limiter.finish(time.Now(), sent, err) }()
			}
			err = c.attempt(ctx, deadline, credentials, method, request, response)
		}()
		failure, ok := err.(*RPCError)
		if !ok {
			return sent, err
		}
		// Any other call may have a queue position or a grant from an earlier one.
		if newWork && isOverload(failure) && failure.notExecuted {
			failure.noEffect = true
		}
		outage := isServerFailure(last) && isServerFailure(failure)
		last = mergeFailures(last, failure)
		if ctx.Err() != nil {
			return sent, interrupted(ctx.Err(), c.limiter.explain(time.Now(), method, last))
		}

		rotated := failure.Code == codes.Unauthenticated && c.credentials.get(0) != credentials
		overQuota := failure.Code == codes.ResourceExhausted && failure.RetryAfter > 0
		if resume := earliest(time.Now().Add(failure.RetryAfter), callerWaitEnd); isOverload(failure) && resume.After(waitEnd) {
			limit = c.deadline(ctx, resume)
		}
		// Once the endpoint is known to be right, each outage restarts the call timeout until the wait ends.
		wasWaiting := waits && !failure.noEffect && time.Since(sent) > connectTimeout+time.Second
		reached = reached || wasWaiting || failure.Code == codes.Unavailable && failure.isResponse
		restarts := rotated || reached && failure.Is(ErrUnavailable)
		if ctx.Value(reportOutagesKey{}) != nil {
			restarts = !outage && (failure.Reason != "" || wasWaiting)
		} else if end := earliest(c.deadline(ctx, time.Now().Add(failure.RetryAfter)), callerWaitEnd); restarts && end.After(limit) {
			limit = end
		}
		if giveUp.IsZero() || restarts || overQuota && waits {
			giveUp = earliest(limit, time.Now().Add(failure.RetryAfter+c.timeout))
		}
		slack := time.Until(giveUp) - failure.RetryAfter
		spendsBudget := isOverload(failure) || failure.Code == codes.DeadlineExceeded && c.limiter.isActive(time.Now())
		if !(rotated || overQuota || failure.Is(ErrUnavailable)) || slack < minAttemptTime || ctx.Value(speculativeKey{}) != nil ||
			limited && spendsBudget && !c.limiter.mayRetry() {
			return sent, c.limiter.explain(time.Now(), method, last)
		}
		ceiling := maxBackoff
		if waits || method == watchLockMethod {
			ceiling = maxWaiterBackoff
		}
		if err := c.sleep(ctx, failure.RetryAfter+retries.next(min(ceiling, slack/2))); err != nil {
			return sent, interrupted(err, c.limiter.explain(time.Now(), method, last))
		}
		if waits {
			*wait = optionalDuration(max(0, time.Until(waitEnd)))
		}
	}
}

func acquires(method string) bool {
	return method == pb.CoordinationService_Claim_FullMethodName || method == pb.CoordinationService_AcquireLock_FullMethodName
}

func renews(method string) bool {
	return method == pb.CoordinationService_RenewClaim_FullMethodName || method == pb.CoordinationService_RenewLock_FullMethodName
}

func (c *Client) deadline(ctx context.Context, from time.Time) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return earliest(from.Add(c.timeout), deadline)
	}
	return from.Add(c.timeout)
}

func (c *Client) attempt(
	ctx context.Context, deadline time.Time, credentials credentials, method string, request, response proto.Message,
) error {
	pool := c.pool
	if renews(method) && c.otherCalls.Load() > 0 && !c.renewals.wasRefused() {
		pool = c.renewals
	}
	ch, err := pool.get(credentials.tls)
	if err != nil {
		return err
	}
	defer pool.put(ch)
	drainOK := (*waitField(request)).AsDuration() > 0 && ctx.Value(fullWaitKey{}) == nil
	ctx, cancel := context.WithDeadline(credentials.outgoing(ctx, drainOK), deadline)
	defer cancel()
	var server peer.Peer
	var trailer metadata.MD
	sent := time.Now()
	if err = ch.Invoke(ctx, method, request, response, grpc.Peer(&server), grpc.Trailer(&trailer)); err == nil {
		if drainOK && acquires(method) && proto.Size(response) == 0 {
			return drainedError()
		}
		return nil
	}
	failure := rpcError(err)
	// A proxy's own gRPC status has trailers, if only the content type.
	failure.isResponse = failure.Reason != "" || len(trailer) > 0 || strings.HasPrefix(failure.Message, "unexpected HTTP status")
	if failure.Code == codes.Unauthenticated || failure.Is(ErrUnavailable) && !failure.isResponse {
		failure.hint = c.ignoredVariables
	}
	// gRPC sets the peer once it has opened a stream.
	failure.noEffect = failure.noEffect || server.Addr == nil
	if failure.Reason == "" && time.Until(deadline) < minAttemptTime && failure.Is(ErrUnavailable) {
		failure.Code = codes.DeadlineExceeded
	}
	// During an overload the connection is merely busy, and replacing it would add load.
	busy := pool == c.pool && c.limiter.isActive(time.Now())
	timedOut := failure.Code == codes.DeadlineExceeded && time.Since(sent) >= minUnresponsive
	proxyOutage := failure.Code == codes.Unavailable && failure.isResponse && time.Since(ch.created) >= minProxyTime
	// Only the server gives a reason, and it sends GOAWAY if its clients should leave.
	if (timedOut || proxyOutage) && failure.Reason == "" && !busy {
		pool.retire(ch)
	}
	return failure
}

// mergeFailures keeps the more informative error, and whether any attempt may have had an effect.
func mergeFailures(earlier, latest *RPCError) *RPCError {
	if earlier == nil {
		return latest
	}
	merged := *latest
	if latest.Code == codes.DeadlineExceeded && earlier.Is(ErrUnavailable) {
		merged = *earlier
	}
	merged.noEffect = earlier.noEffect && latest.noEffect
	return &merged
}

// interrupted adds the last failure to a timeout. After a cancellation, that failure is only noise.
func interrupted(err error, last *RPCError) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("%w: %w", err, last)
	}
	return err
}

// waitField returns the address of the request's wait, or of a placeholder if it has none.
func waitField(request proto.Message) **durationpb.Duration {
	switch request := request.(type) {
	case *pb.ClaimRequest:
		return &request.Wait
	case *pb.WatchLockRequest:
		return &request.Wait
	case *pb.AcquireLockRequest:
		return &request.Wait
	}
	return new(*durationpb.Duration)
}

// A backoff counts retries, and returns exponential delays with full jitter.
type backoff int

func (b *backoff) next(ceiling time.Duration) time.Duration {
	limit := min(50*time.Millisecond<<min(*b, 16), ceiling)
	*b++
	return rand.N(max(limit, 1))
}

// optionalDuration leaves zero unset, so that the server's default applies.
func optionalDuration(d time.Duration) *durationpb.Duration {
	if d == 0 {
		return nil
	}
	return durationpb.New(d)
}

func earliest(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}
