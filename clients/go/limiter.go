package claimlock

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// Calls beyond a connection's streams queue in the client, where the server cannot reject them.
	streamLimit                = 1000
	minLimit, maxRetries       = 8, 50
	fastResponse, slowResponse = 250 * time.Millisecond, 500 * time.Millisecond
	limitLifetime              = 3 * time.Second
	shedMessage                = "server overloaded: the client's concurrency limit was reached; the request was not sent"
)

var errNotSent = errors.New("the request was not sent")

// A limiter is the adaptive concurrency limit and the retry budget for new work. See docs/operations/memory-and-overload.md.
type limiter struct {
	mu                                               sync.Mutex
	inFlight, limit, retries                         float64
	activeUntil, loweredAt, lastSuccess, steadySince time.Time
	wasShed                                          bool
	waiters                                          list.List // Channels, each closed when its call gets a slot.
}

// start returns false if there is no slot for the attempt. Otherwise, the caller must call finish.
func (l *limiter) start(now time.Time, first bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.startLocked(now, first)
}

// limitsLocked reports whether the limit applies. It lasts as long as the queue, which would otherwise be sent all at once.
func (l *limiter) limitsLocked(now time.Time) bool {
	return now.Before(l.activeUntil) || l.waiters.Len() > 0
}

func (l *limiter) startLocked(now time.Time, first bool) bool {
	if first && l.limitsLocked(now) && l.inFlight >= l.limit {
		l.wasShed = true
		return false
	}
	l.inFlight++
	return true
}

func (l *limiter) admitLocked(now time.Time) {
	for l.waiters.Len() > 0 && l.startLocked(now, true) {
		close(l.waiters.Remove(l.waiters.Front()).(chan struct{}))
	}
}

// await waits for a slot in FIFO order. Unless it fails, the caller must call finish.
func (l *limiter) await(ctx context.Context, deadline time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ctx.Value(shedKey{}) != nil {
		// A queue alone may be due to an outage, which a route must see in order to fail open.
		if now := time.Now(); l.startLocked(now, now.Before(l.activeUntil)) {
			return nil
		}
		return overloadError(shedMessage, true)
	}
	// Without a margin, a long queue would give every slot to a call that is about to time out.
	ctx, cancel := context.WithDeadline(ctx, deadline.Add(-min(slowResponse, time.Until(deadline)/10)))
	defer cancel()
	admitted := make(chan struct{})
	defer l.waiters.Remove(l.waiters.PushBack(admitted))
	l.admitLocked(time.Now())
	l.mu.Unlock()
	select {
	case <-admitted:
	case <-ctx.Done():
	}
	l.mu.Lock()
	select {
	case <-admitted:
		return nil
	default:
	}
	if ctx.Err() == context.Canceled {
		return fmt.Errorf("%w; %w", ctx.Err(), errNotSent)
	}
	return overloadError(shedMessage, true)
}

func (l *limiter) finish(now, sent time.Time, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	overloaded, active := isOverload(err), l.limitsLocked(now)
	if err == nil {
		if now.Sub(l.lastSuccess) > slowResponse {
			l.steadySince = now // A pause of the server is an outage, not a queue.
		}
		l.lastSuccess = now
		overloaded = l.inFlight > streamLimit && min(now.Sub(sent), now.Sub(l.steadySince)) > slowResponse
		if active {
			l.retries = min(maxRetries, l.retries+0.1)
			if now.Sub(sent) < fastResponse {
				l.limit += 0.1
			} else {
				l.limit += 1 / l.limit
			}
			if l.wasShed {
				l.wasShed, l.activeUntil = false, now.Add(limitLifetime)
			}
		}
	}
	if overloaded {
		if !active {
			l.limit, l.retries, l.loweredAt = streamLimit, maxRetries, time.Time{}
		}
		l.activeUntil = now.Add(limitLifetime)
	}
	// A call that queued here may time out before the server would reject it. That could also be an outage, so it does
	// not prolong the overload.
	failure, _ := errors.AsType[*RPCError](err)
	late := active && failure != nil && failure.Code == codes.DeadlineExceeded && now.Sub(sent) > fastResponse
	if (overloaded || late) && !sent.Before(l.loweredAt) { // Once per round trip.
		l.limit, l.loweredAt = max(minLimit, min(l.limit, l.inFlight)/2), now
	}
	l.inFlight--
	l.admitLocked(now)
}

// isActive reports whether a responding server has recently shown signs of overload.
func (l *limiter) isActive(now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return now.Before(l.activeUntil)
}

// explain reports a timeout or a lost connection during an overload as OVERLOADED, so that no route fails open.
func (l *limiter) explain(now time.Time, method string, e *RPCError) *RPCError {
	noResponse := e.Code == codes.DeadlineExceeded || e.Code == codes.Unavailable && e.Reason == ""
	if !noResponse || !acquires(method) || !l.isActive(now) {
		return e
	}
	return overloadError("server overloaded: no response; retry with the same token", e.noEffect)
}

func overloadError(message string, noEffect bool) *RPCError {
	return &RPCError{Code: codes.Unavailable, Reason: reasonOverloaded, Message: message, RetryAfter: time.Second / 2, noEffect: noEffect}
}

func (l *limiter) mayRetry() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.retries < 1 {
		return false
	}
	l.retries--
	return true
}
