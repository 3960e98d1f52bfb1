// Package claimlockotel gives the client's steps, resumable functions and lost leases OpenTelemetry spans.
package claimlockotel

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/claimlock/claimlock/clients/go/internal/tracing"
)

// Enable creates a span for each step and each run in this process, including those of resumers, which have no client.
// It also records the loss of a lease in the sampled trace that acquired it.
func Enable(provider trace.TracerProvider) {
	tracer := provider.Tracer("claimlock")
	start := tracing.Start(func(ctx context.Context, operation, name, reference, link string) (context.Context, tracing.Span) {
		options := []trace.SpanStartOption{trace.WithAttributes(attribute.String("claimlock.reference", reference))}
		if operation == tracing.Resume {
			request := propagation.TraceContext{}.Extract(context.Background(), propagation.MapCarrier{"traceparent": link})
			options = append(options, trace.WithNewRoot(), trace.WithLinks(trace.LinkFromContext(request)))
		}
		ctx, started := tracer.Start(ctx, operation+" "+name, options...)
		return ctx, span{started}
	})
	tracing.Tracer.Store(&start)
	tracing.Context.Store(&tracing.Hooks{
		Holder: func(ctx context.Context, fencingToken int64) tracing.RecordLoss {
			holder := trace.SpanContextFromContext(ctx)
			if !holder.IsValid() || !holder.IsSampled() {
				return nil
			}
			return func(reason string) { recordLoss(tracer, holder, fencingToken, reason) }
		},
		Detach: func(ctx context.Context) context.Context {
			return baggage.ContextWithoutBaggage(trace.ContextWithSpanContext(ctx, trace.SpanContext{}))
		},
	})
}

func recordLoss(tracer trace.Tracer, holder trace.SpanContext, fencingToken int64, reason string) {
	now := trace.WithTimestamp(time.Now())
	_, lost := tracer.Start(trace.ContextWithSpanContext(context.Background(), holder), "lease lost", now, trace.WithAttributes(
		attribute.String("error.type", "lease_lost"),
		attribute.String("claimlock.outcome", "lost"),
		attribute.Int64("claimlock.fencing_token", fencingToken),
		attribute.String("claimlock.loss_reason", reason),
	))
	lost.SetStatus(codes.Error, "")
	lost.End(now)
}

type span struct{ otel trace.Span }

func (s span) Traceparent() string {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(trace.ContextWithSpan(context.Background(), s.otel), carrier)
	return carrier["traceparent"]
}

func (s span) End(outcome, errorType string) {
	s.otel.SetAttributes(attribute.String("claimlock.outcome", outcome))
	if errorType != "" {
		s.otel.SetAttributes(attribute.String("error.type", errorType))
		s.otel.SetStatus(codes.Error, "")
	}
	s.otel.End()
}
