package io.claimlock;

import static io.opentelemetry.api.common.AttributeKey.stringKey;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.junit.jupiter.params.provider.Arguments.argumentSet;

import io.claimlock.v1.AdminServiceGrpc;
import io.claimlock.v1.GetClaimRequest;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.ContextPropagators;
import io.opentelemetry.instrumentation.grpc.v1_6.GrpcTelemetry;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.trace.ReadWriteSpan;
import io.opentelemetry.sdk.trace.ReadableSpan;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.SpanProcessor;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;

/** With the README's interceptor. tests/system/effects has the agent, and rotations. */
@Timeout(60)
class TracingTest implements SpanProcessor {
  private static final LockOptions LOCK = LockOptions.resource("a");
  private static final LockOptions FIXED = LOCK.fixedLease(Duration.ofSeconds(1));
  private static final ClaimOptions KEY = ClaimOptions.key("a");

  private final List<ReadableSpan> spans = new CopyOnWriteArrayList<>();

  interface Request {
    void run(Claimlock client, TestServer server) throws Exception;
  }

  static Stream<Arguments> requests() {
    return Stream.of(
        row(
            "Claim Complete Abandon GetClaim",
            (client, server) -> {
              var claim = (Claim) client.claim(KEY);
              claim.complete(null);
              claim.fail(new IOException());
              var request = GetClaimRequest.newBuilder().setKey("a").build();
              var seen =
                  client.call(AdminServiceGrpc.getGetClaimMethod(), request, null).getClaim();
              assertThat(seen.getTraceId()).isEqualTo(Span.current().getSpanContext().getTraceId());
            }),
        row(
            "AcquireLock ReleaseLock",
            (client, server) -> client.lockAll(List.of(LOCK), Duration.ZERO).close()),
        row("AcquireLock", (client, server) -> awaitLoss(client.lock(FIXED))),
        row(
            "AcquireLock unconfirmed",
            (client, server) -> {
              var lock = client.lock(FIXED);
              lock.markRunning();
              awaitLoss(lock);
            }),
        row(
            "AcquireLock forced ReleaseLock",
            (client, server) -> {
              var lock = client.lock(LOCK);
              forceRelease(server);
              awaitLoss(lock);
              assertThatThrownBy(lock::release).isInstanceOf(LeaseLostException.class);
            }),
        row(
            "AcquireLock ReleaseLock forced",
            (client, server) -> {
              var lock = client.lock(LOCK.fixedLease(Duration.ofMinutes(1)));
              forceRelease(server);
              assertThatThrownBy(lock::release).isInstanceOf(LeaseLostException.class);
            }),
        row(
            "Claim unconfirmed",
            (client, server) -> {
              var claim = (Claim) client.claim(KEY.lease(Duration.ofSeconds(2)));
              server.close();
              awaitLoss(claim);
            }));
  }

  private static Arguments row(String trace, Request request) {
    return argumentSet(trace, trace, request);
  }

  private static void awaitLoss(Lease lease) {
    lease.whenLost().toCompletableFuture().join();
    assertThat(lease.isLost()).isTrue();
  }

  private static void forceRelease(TestServer server) throws IOException {
    TestServer.cli(
        "locks", "release", "a", "--yes", "--reason=test", "--endpoint", server.endpoint());
  }

  @ParameterizedTest
  @MethodSource("requests")
  void aTraceHasItsCallsAndItsLoss(String trace, Request request, @TempDir Path directory)
      throws Exception {
    var openTelemetry =
        OpenTelemetrySdk.builder()
            .setTracerProvider(SdkTracerProvider.builder().addSpanProcessor(this).build())
            .setPropagators(ContextPropagators.create(W3CTraceContextPropagator.getInstance()))
            .build();
    StepTracing.enable(openTelemetry);
    var tracing = GrpcTelemetry.create(openTelemetry).createClientInterceptor();
    var root = openTelemetry.getTracer("test").spanBuilder("request").startSpan();
    try (var server = new TestServer(directory);
        var client = new Claimlock(server.settings().customizeChannel(c -> c.intercept(tracing)))) {
      client.ping(Duration.ofSeconds(30));
      try (var unused = root.makeCurrent()) {
        request.run(client, server);
      }
      assertThat(spans)
          .filteredOn(span -> span.getParentSpanContext().equals(root.getSpanContext()))
          .map(TracingTest::describe)
          .containsExactly(trace.split(" ", -1));
    }
  }

  private static String describe(ReadableSpan span) {
    String reason = span.getAttribute(stringKey("claimlock.loss_reason"));
    return reason == null ? span.getName().replaceAll(".*/", "") : reason;
  }

  /** A faulty processor must not keep a loss from the application. */
  @Override
  public void onStart(Context parent, ReadWriteSpan span) {
    spans.add(span);
    if (span.getName().equals("lease lost")) {
      throw new IllegalStateException("faulty processor");
    }
  }

  @Override
  public void onEnd(ReadableSpan span) {}

  @Override
  public boolean isStartRequired() {
    return true;
  }

  @Override
  public boolean isEndRequired() {
    return false;
  }
}
