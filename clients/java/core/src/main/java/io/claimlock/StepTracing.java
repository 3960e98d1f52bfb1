package io.claimlock;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanBuilder;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.TraceFlags;
import io.opentelemetry.api.trace.TraceState;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.Scope;
import java.time.Instant;
import java.util.function.BiConsumer;

/**
 * Spans for steps, resumable functions and lost leases. Only this class needs {@code
 * opentelemetry-api}.
 */
public final class StepTracing {
  private StepTracing() {}

  /**
   * Creates a span for each step, run and lost lease in this JVM, including those of resumers,
   * which have no client.
   */
  public static void enable(OpenTelemetry openTelemetry) {
    var tracer = openTelemetry.getTracer("claimlock");
    LossSpan.tracer = fencingToken -> lossRecorder(tracer, fencingToken);
    StepSpan.inCurrentTrace = task -> Context.current().wrap(task);
    StepSpan.tracer =
        (operation, name, link) -> {
          SpanBuilder builder = tracer.spanBuilder(operation + " " + name);
          boolean isResumed = operation.equals(StepSpan.RESUME);
          if (isResumed) {
            builder.setNoParent().addLink(parse(link));
          }
          return new Exported(builder.startSpan(), isResumed);
        };
  }

  static BiConsumer<String, Instant> globalLossRecorder(long fencingToken) {
    return GlobalOpenTelemetry.isSet()
        ? lossRecorder(GlobalOpenTelemetry.getTracer("claimlock"), fencingToken)
        : null;
  }

  private static BiConsumer<String, Instant> lossRecorder(Tracer tracer, long fencingToken) {
    SpanContext holder = Span.current().getSpanContext();
    if (!holder.isValid() || !holder.isSampled()) {
      return null;
    }
    return (reason, time) ->
        tracer
            .spanBuilder("lease lost")
            .setParent(Context.root().with(Span.wrap(holder)))
            .setStartTimestamp(time)
            .setAttribute("error.type", "lease_lost")
            .setAttribute("claimlock.outcome", "lost")
            .setAttribute("claimlock.fencing_token", fencingToken)
            .setAttribute("claimlock.loss_reason", reason)
            .startSpan()
            .setStatus(StatusCode.ERROR)
            .end(time);
  }

  /** A link to an invalid context is ignored. */
  private static SpanContext parse(String traceparent) {
    String[] parts = traceparent.split("-", -1);
    if (parts.length != 4) {
      return SpanContext.getInvalid();
    }
    TraceFlags flags =
        parts[3].matches(".[13579bdf]") ? TraceFlags.getSampled() : TraceFlags.getDefault();
    return SpanContext.createFromRemoteParent(parts[1], parts[2], flags, TraceState.getDefault());
  }

  private static final class Exported extends StepSpan {
    private final Span span;
    private final Scope scope;
    private final boolean isResumed;

    @SuppressWarnings("MustBeClosedChecker") // end closes it.
    Exported(Span span, boolean isResumed) {
      this.span = span;
      this.isResumed = isResumed;
      scope = span.makeCurrent();
    }

    @Override
    String traceparent() {
      SpanContext own = span.getSpanContext();
      String flags = own.getTraceFlags().asHex();
      return own.isValid()
          ? String.join("-", "00", own.getTraceId(), own.getSpanId(), flags)
          : null;
    }

    @Override
    void end(String reference) {
      scope.close();
      if (error != null) {
        outcome = isResumed || error instanceof CallPendingException ? "pending" : "failed";
        span.setAttribute("error.type", typeOf(error)).setStatus(StatusCode.ERROR);
      }
      span.setAttribute("claimlock.reference", reference == null ? "" : reference);
      span.setAttribute("claimlock.outcome", outcome).end();
    }
  }
}
