// Package tracing connects the client to the module otel, so that the client does not depend on OpenTelemetry.
//
// The two modules are versioned separately, so what a released otel module uses or implements must not change.
package tracing

import (
	"context"
	"sync/atomic"
)

// Resume is the operation of a resumer's run. Its span starts a trace.
const Resume = "resume"

// A Span is that of one step or run.
type Span interface {
	// Traceparent is empty unless the span is part of a trace.
	Traceparent() string
	// End takes an empty errorType after a success.
	End(outcome, errorType string)
}

// Start begins a span, and returns a context in which it is current. link is a traceparent, or empty.
type Start func(ctx context.Context, operation, name, reference, link string) (context.Context, Span)

// Tracer is nil until the application enables tracing.
var Tracer atomic.Pointer[Start]

// RecordLoss adds the span of a lost lease to its holder's trace.
type RecordLoss func(reason string)

// Hooks work with the trace context of the application's calls.
type Hooks struct {
	// Holder returns nil unless ctx has a sampled span.
	Holder func(ctx context.Context, fencingToken int64) RecordLoss
	// Detach removes the span and the baggage from ctx.
	Detach func(ctx context.Context) context.Context
}

// Context is nil until the application enables tracing.
var Context atomic.Pointer[Hooks]
