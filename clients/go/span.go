package claimlock

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
	"github.com/claimlock/claimlock/clients/go/internal/tracing"
)

// traced runs body in the step's span, if tracing is enabled. body sets the step's outcome, unless that is a replay.
func traced[T any](ctx context.Context, operation string, body func(context.Context, *step) (T, error)) func(*step) (T, error) {
	return func(s *step) (T, error) {
		start := tracing.Tracer.Load()
		if start == nil || s.quiet {
			return body(ctx, s)
		}
		reference, _ := s.arguments["id"].(string)
		name, link := s.name, ""
		if operation == "run" || operation == tracing.Resume {
			name = strings.TrimPrefix(name, resumablePrefix)
			link, _ = s.arguments["traceparent"].(string)
		}
		ctx, span := (*start)(ctx, operation, name, reference, link)
		if traceparent := span.Traceparent(); operation == "run" && traceparent != "" {
			s.arguments["traceparent"] = traceparent
		}
		s.outcome = "replayed"
		err := error(panicError{}) // Replaced if body returns.
		defer func() {
			if _, isPending := errors.AsType[*PendingError](err); isPending || err != nil && operation == tracing.Resume {
				s.outcome = "pending"
			} else if err != nil {
				s.outcome = "failed"
			}
			span.End(s.outcome, errorType(err))
		}()
		result, err := body(ctx, s)
		return result, err
	}
}

// withoutTrace keeps work that belongs to no request out of the trace of the one that started it.
func withoutTrace(ctx context.Context) context.Context {
	if hooks := tracing.Context.Load(); hooks != nil {
		return hooks.Detach(ctx)
	}
	return ctx
}

// lossRecorder returns nil unless the call that acquired a lease is traced.
func lossRecorder(ctx context.Context, fencingToken int64) tracing.RecordLoss {
	if hooks := tracing.Context.Load(); hooks != nil {
		return hooks.Holder(ctx, fencingToken)
	}
	return nil
}

// traceLossLocked records the first loss. The tracer runs in a goroutine, where it can neither block nor fail the client.
func (l *lease) traceLossLocked(reason string) {
	if record := l.recordLoss; record != nil {
		l.recordLoss = nil
		go withoutPanic(func() error {
			record(reason)
			return nil
		})
	}
}

// traceIdleExpiry is called when the holder uses its lock. A fixed lease that is never used again, like a throttle's,
// has ended as planned.
func (l *lease) traceIdleExpiry() {
	if l.expiredIdle.Load() {
		l.client.mu.Lock()
		defer l.client.mu.Unlock()
		l.traceLossLocked("unconfirmed")
	}
}

// traceEndLocked takes the server's report that the lease has ended. lost is nil if the holder's own call ended it.
func (l *lease) traceEndLocked(lost *pb.Lost) {
	if lost != nil && !lost.GetCompletedByHolder() {
		l.traceLossLocked(strings.ToLower(string(lostError(lost).Reason)))
	}
	l.recordLoss = nil
}

// traceOutcome takes the result of a release, completion or abandon.
func (l *lease) traceOutcome(err error, lost *pb.Lost) {
	if err == nil && tracing.Context.Load() != nil {
		l.client.mu.Lock()
		defer l.client.mu.Unlock()
		l.traceEndLocked(lost)
	}
}

// errorType names the innermost error that has a type of its own. Unlike a message, a type holds no secret.
func errorType(err error) string {
	if state := sqlState(err); state != "" {
		return "SQLSTATE " + state
	}
	name := ""
	for ; err != nil; err = errors.Unwrap(err) {
		own := fmt.Sprintf("%T", err)
		switch {
		case err == context.DeadlineExceeded:
			return "context.DeadlineExceeded"
		case err == context.Canceled:
			return "context.Canceled"
		case !strings.HasPrefix(own, "*errors.") && !strings.HasPrefix(own, "*fmt."):
			name = own
		case name == "" || name == fmt.Sprintf("%T", &PendingError{}):
			name = "error"
		}
	}
	return name
}
