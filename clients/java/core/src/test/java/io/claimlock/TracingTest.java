package io.claimlock;

import static io.opentelemetry.api.common.AttributeKey.stringKey;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.junit.jupiter.params.provider.Arguments.argumentSet;

import com.google.common.collect.Collections2;
import io.claimlock.v1.AdminServiceGrpc;
import io.claimlock.v1.CompleteRequest;
import io.claimlock.v1.CoordinationServiceGrpc;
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
import java.util.concurrent.CompletableFuture;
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
  private static final ClaimOptions KEY = ClaimOptions.key("a").onLeaseOver(OnLeaseOver.TAKE_OVER);

  private final List<ReadableSpan> spans = new CopyOnWriteArrayList<>();
  private final CompletableFuture<Void> requestEnded = new CompletableFuture<>();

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
        // A renewal reports the holder's call, as if that call's response were late.
        row(
            "Claim Complete",
            (client, server) -> {
              var claim = (Claim) client.claim(KEY);
              var request = CompleteRequest.newBuilder().setKey("a").setClaimToken(claim.token());
              client.call(CoordinationServiceGrpc.getCompleteMethod(), request.build(), null);
              awaitLoss(claim);
            }),
        row(
            "AcquireLock",
            (client, server) -> {
              var key = io.grpc.Context.<String>key("user");
              var lock =
                  io.grpc.Context.current().withValue(key, "a").call(() -> client.lock(FIXED));
              assertThat(lock.whenLost().thenApply(loss -> key.get()).toCompletableFuture().join())
                  .isNull();
            }),
        row(
            "AcquireLock unconfirmed",
            (client, server) -> {
              var lock = client.lock(FIXED);
              lock.markRunning();
              awaitLoss(lock);
            }),
        row(
            "AcquireLock unconfirmed",
            (client, server) -> {
              var lock = client.lock(FIXED);
              awaitLoss(lock);
              assertThatThrownBy(lock::close).isInstanceOf(LeaseLostException.class);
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
      try (var _ = root.makeCurrent()) {
        request.run(client, server);
      }
      assertThat(requestEnded.complete(null)).as("did not wait for the processor").isTrue();
      var own =
          Collections2.filter(spans, s -> s.getParentSpanContext().equals(root.getSpanContext()));
      String[] expected = trace.split(" ", -1);
      // Another thread records a loss. The first pause also gives an unexpected one time to appear.
      do {
        Thread.sleep(200);
      } while (own.size() < expected.length);
      assertThat(own).map(TracingTest::describe).containsExactlyInAnyOrder(expected);
    }
  }

  private static String describe(ReadableSpan span) {
    String reason = span.getAttribute(stringKey("claimlock.loss_reason"));
    return reason == null ? span.getName().replaceAll(".*/", "") : reason;
  }

  /** A processor that blocks and throws must not keep a loss from the application. */
  @Override
  public void onStart(Context parent, ReadWriteSpan span) {
    spans.add(span);
    if (span.getName().equals("lease lost")) {
      requestEnded.orTimeout(20, SECONDS).join();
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
