package io.claimlock;

import static io.claimlock.Durations.MILLISECOND;
import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.Any;
import com.google.protobuf.Message;
import com.google.rpc.Code;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import com.google.rpc.Status;
import io.claimlock.CallException.Kind;
import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.AcquireLockResponse;
import io.claimlock.v1.ClaimRequest;
import io.claimlock.v1.ClaimResponse;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.protobuf.StatusProto;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;

/** Sends unary RPCs with deadlines and retries. */
final class Rpc {
  /** The deadline of a call's first attempts, so that a frozen replica cannot use up the call. */
  static final long ATTEMPT_TIMEOUT = 2500 * MILLISECOND;

  /** Two seconds per MiB: resending a large request that is merely slow only delays it. */
  private static final long TIMEOUT_PER_BYTE = 2 * SECOND / (1024 * 1024);

  /** An attempt that was sent and lasted this long shows that the endpoint is right. */
  private static final long ESTABLISHED_WAIT = 6 * SECOND;

  private static final long MIN_ATTEMPT_TIME = 20 * MILLISECOND;
  private static final Metadata.Key<String> AUTHORIZATION =
      Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> RESUMABLE =
      Metadata.Key.of("claimlock-resumable", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> DRAIN_OK =
      Metadata.Key.of("claimlock-drain-ok", Metadata.ASCII_STRING_MARSHALLER);

  final Channels channels;
  final long callTimeout;
  final ScheduledExecutorService timer;
  private final BearerToken token;
  private final Limiter limiter;
  private final List<String> ignoredVariables;

  /** The calls in progress, except renewals. */
  private final AtomicInteger otherCalls = new AtomicInteger();

  private volatile boolean isClosed;

  Rpc(Settings settings) {
    callTimeout = settings.callTimeout.toNanos();
    token = new BearerToken(settings);
    ignoredVariables = settings.ignoredVariables();
    limiter = settings.loadShedding ? new Limiter() : null;
    channels = new Channels(settings);
    // Last, so that invalid settings leave no thread behind.
    timer = Session.timer("claimlock-expiry");
  }

  <Q extends Message, R> R call(MethodDescriptor<Q, R> method, Q request) {
    return new Call<>(method, wait -> request, callTimeout).send(0, false);
  }

  /** The channels on which a unary renewal bypasses the other calls, if there are any. */
  Channels forUnaryRenewal() {
    return otherCalls.get() == 0 || channels.renewals().wasRefused()
        ? channels
        : channels.renewals();
  }

  /** Adds the metadata of every call and stream. */
  Channel withMetadata(ManagedChannel channel, boolean isStreamOrWait) {
    var metadata = new Metadata();
    // Lets the server end long requests with DRAINING before a proxy times them out.
    metadata.put(RESUMABLE, "true");
    if (isStreamOrWait) {
      // Lets it end them with OK instead, which instrumentation does not report as an error.
      metadata.put(DRAIN_OK, "true");
    }
    String bearer = token.get();
    if (bearer != null) {
      metadata.put(AUTHORIZATION, "Bearer " + bearer);
    }
    return ClientInterceptors.intercept(
        channel, MetadataUtils.newAttachHeadersInterceptor(metadata));
  }

  /** Names the ignored variables that could explain a failure to connect or authenticate. */
  private CallException toFailure(StatusRuntimeException e, boolean isPastDeadline) {
    var status = e.getStatus();
    var failure = CallException.from(status, e.getTrailers(), isPastDeadline);
    boolean isConnectionError =
        failure.reason().isEmpty() && (failure.isOutage() || failure.getCause() != null);
    if (ignoredVariables.isEmpty()
        || !(isConnectionError || failure.kind() == Kind.UNAUTHENTICATED)) {
      return failure;
    }
    String description =
        "%s (this client ignores %s; Settings.fromEnvironment() reads the environment)"
            .formatted(status.getDescription(), String.join(" and ", ignoredVariables));
    return CallException.from(status.withDescription(description), e.getTrailers(), isPastDeadline);
  }

  /** Makes the next call use a new connection if this failure calls for one. */
  static void report(Channels channels, ManagedChannel channel, CallException failure) {
    if (failure.kind() == Kind.UNAUTHENTICATED) {
      channels.reloadTls(channel);
    } else if (failure.isOutage() && failure.reason().isEmpty()) {
      // Only the server gives a reason, and it sends GOAWAY if its clients should leave.
      channels.reportFailure(channel);
    }
  }

  void close() {
    isClosed = true;
    channels.close();
    timer.shutdownNow();
  }

  static void sleep(long nanos) {
    try {
      NANOSECONDS.sleep(nanos);
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw interrupted();
    }
  }

  static CallException closed() {
    return new CallException(Kind.INVALID, "the Claimlock client is closed");
  }

  static CallException interrupted() {
    return new CallException(Kind.CANCELLED, "the calling thread was interrupted");
  }

  /** The error that an empty response to a waiting Claim or AcquireLock stands for. */
  private static StatusRuntimeException draining() {
    var delay = Durations.toProto(Duration.ofMillis(100));
    var info = ErrorInfo.newBuilder().setDomain("claimlock").setReason("DRAINING");
    return StatusProto.toStatusRuntimeException(
        Status.newBuilder()
            .setCode(Code.UNAVAILABLE_VALUE)
            .setMessage("connection is draining; reconnect and retry")
            .addDetails(Any.pack(info.build()))
            .addDetails(Any.pack(RetryInfo.newBuilder().setRetryDelay(delay).build()))
            .build());
  }

  /** Whether a server or proxy sent this failure. A local one has no metadata. */
  private static boolean isResponse(StatusRuntimeException failure) {
    return failure.getTrailers() != null && !failure.getTrailers().keys().isEmpty();
  }

  /** One request, which is retried with the same token. */
  final class Call<Q extends Message, R> extends ClientStreamTracer.Factory {
    private final MethodDescriptor<Q, R> method;
    private final Function<com.google.protobuf.Duration, Q> withWait;
    private final long timeout;

    /** When the latest attempt was sent. The durations in its response count from then. */
    long sentAt;

    boolean mayHaveEffect;
    boolean waitsForSlot = true;

    /** If not null, cancelling this context ends the call as an interrupt does. */
    Context cancellation;

    /** Whether any outage ends a wait within the call timeout, so that it can be reported. */
    boolean failsOnOutage;

    /** Whether to make only one attempt, outside the concurrency limit. */
    boolean isSpeculative;

    /** Whether the latest attempt got as far as a connection. */
    private volatile boolean wasSent;

    Call(
        MethodDescriptor<Q, R> method,
        Function<com.google.protobuf.Duration, Q> withWait,
        long timeout) {
      this.method = method;
      this.withWait = withWait;
      this.timeout = timeout;
    }

    /** Sends the request. The wait extends the deadline, and each retry has what is left of it. */
    R send(long wait, boolean isNewWork) {
      if (method.equals(CoordinationServiceGrpc.getRenewClaimMethod())
          || method.equals(CoordinationServiceGrpc.getRenewLockMethod())) {
        return sendWithRetries(wait, isNewWork, true);
      }
      otherCalls.incrementAndGet();
      try {
        return sendWithRetries(wait, isNewWork, false);
      } finally {
        otherCalls.decrementAndGet();
      }
    }

    private R sendWithRetries(long wait, boolean isNewWork, boolean isRenewal) {
      boolean isLimited = isNewWork && !isSpeculative && limiter != null;
      long started = now();
      long limit = started + wait + timeout;
      long lastContact = started;
      boolean wasReached = false;
      CallException failure = null;
      for (int failures = 0; ; failures++) {
        if (isLimited) {
          takeSlot(failure == null, limit);
        }
        sentAt = now();
        long waitLeft = Math.max(0, started + wait - sentAt);
        Q request = withWait.apply(Durations.toProto(Duration.ofNanos(waitLeft)));
        long deadline = waitLeft > 0 ? limit : attemptDeadline(request, started, limit);
        Channels source = isRenewal ? forUnaryRenewal() : channels;
        boolean isRenewalChannel = source != channels;
        if (waitLeft > 0) {
          source = channels.addWaiter();
        }
        ManagedChannel channel = null;
        String bearer = null;
        CallException latest = null;
        R response = null;
        try {
          channel = source.get();
          bearer = token.get();
          response = attempt(channel, request, deadline, waitLeft > 0);
          return response;
        } catch (StatusRuntimeException e) {
          if (isCancelled()) {
            mayHaveEffect = true;
            if (isRenewal && cancellation != null && cancellation.isCancelled()) {
              // The lease ended first. With short leases, no attempt would ever time out.
              source.reportFailure(channel);
            }
            throw interrupted();
          }
          latest = toFailure(e, now() >= deadline);
          wasReached |= latest.kind() == Kind.UNAVAILABLE && isResponse(e);
        } finally {
          if (waitLeft > 0) {
            source.removeWaiter();
          }
          if (isLimited) {
            if (latest != null && latest.kind() == Kind.DEADLINE_EXCEEDED) {
              limiter.onTimeout(now(), sentAt);
            }
            limiter.finish(now(), sentAt, response != null, latest != null && latest.isOverload());
          }
        }
        mayHaveEffect |=
            wasSent && !latest.isRejection() && !(isNewWork && latest.wasNotExecuted());
        boolean isOverloaded = limiter != null && limiter.isActive(now());
        // During an overload the connection is merely busy, and replacing it would add load.
        if (!(isOverloaded && !isRenewalChannel && latest.kind() == Kind.DEADLINE_EXCEEDED)) {
          report(source, channel, latest);
        }
        // An earlier failure says more than a timeout.
        failure = failure != null && latest.kind() == Kind.DEADLINE_EXCEEDED ? failure : latest;
        if (isSpeculative || !isRetryable(latest, source, channel, bearer)) {
          throw failure;
        }
        long retryAfter = latest.retryAfter().map(Duration::toNanos).orElse(0L);
        boolean wasWaiting = wasSent && now() - sentAt > SECOND;
        wasReached |= wasSent && now() - sentAt > ESTABLISHED_WAIT;
        boolean keepsWaiting =
            wasWaiting || !latest.reason().isEmpty() || (wasReached && latest.isOutage());
        boolean resumes =
            latest.reason().equals("DRAINING") || latest.kind() == Kind.UNAUTHENTICATED;
        if (wait > 0 && (resumes || (keepsWaiting && !failsOnOutage))) {
          // Once the endpoint is known to be right, each outage restarts the call timeout.
          lastContact = now() + retryAfter;
          failures = wasWaiting ? 0 : failures;
        }
        long slack = Math.min(limit, lastContact + timeout) - now() - retryAfter;
        boolean spendsBudget =
            latest.isOverload() || (isOverloaded && latest.kind() == Kind.DEADLINE_EXCEEDED);
        if (slack < MIN_ATTEMPT_TIME || (isLimited && spendsBudget && !limiter.mayRetry())) {
          boolean acquires =
              request instanceof ClaimRequest || request instanceof AcquireLockRequest;
          boolean isDisconnect = failure.isOutage() && failure.reason().isEmpty();
          boolean noResponse = isDisconnect || failure.kind() == Kind.DEADLINE_EXCEEDED;
          if (acquires && isOverloaded && noResponse) {
            // An outage would let a route fail open.
            throw CallException.overloaded("no response; retry with the same token");
          }
          throw failure;
        }
        // The server keeps a waiter's queue position for only 3 s.
        long maxBackoff = Math.min(wait > 0 ? SECOND / 2 : SECOND, slack / 2);
        backOff(retryAfter + Durations.backoff(failures, maxBackoff));
      }
    }

    /** Sleeps in short steps, because a cancelled context does not wake the thread. */
    private void backOff(long nanos) {
      for (long end = now() + nanos; now() < end; ) {
        if (isCancelled()) {
          throw interrupted();
        }
        sleep(Math.min(end - now(), 50 * MILLISECOND));
      }
    }

    @Override
    public ClientStreamTracer newClientStreamTracer(
        ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void outboundHeaders() {
          wasSent = true;
        }
      };
    }

    private void takeSlot(boolean isFirst, long deadline) {
      boolean hasSlot =
          (isFirst && waitsForSlot)
              ? limiter.await(deadline, this::checkActive)
              : limiter.start(now(), isFirst);
      if (!hasSlot) {
        throw CallException.overloaded(
            "the client's concurrency limit was reached; the request was not sent");
      }
    }

    private boolean isCancelled() {
      return Thread.currentThread().isInterrupted()
          || (cancellation != null && cancellation.isCancelled());
    }

    private void checkActive() {
      if (isClosed) {
        throw closed();
      }
      if (isCancelled()) {
        throw interrupted();
      }
    }

    private R attempt(ManagedChannel channel, Q request, long deadline, boolean waits) {
      checkActive();
      wasSent = false;
      var options =
          CallOptions.DEFAULT
              .withDeadlineAfter(deadline - now(), NANOSECONDS)
              .withStreamTracerFactory(this);
      // Inside a gRPC handler, a client that disconnects must not cancel Complete or Release.
      Context detached = cancellation != null ? cancellation : Context.current().fork();
      // Without a context deadline, gRPC wakes an I/O thread to set a timer and to cancel it.
      var timed = detached.withDeadline(options.getDeadline(), timer);
      Context previous = timed.attach();
      try {
        R response =
            ClientCalls.blockingUnaryCall(withMetadata(channel, waits), method, options, request);
        if (waits
            && (response.equals(ClaimResponse.getDefaultInstance())
                || response.equals(AcquireLockResponse.getDefaultInstance()))) {
          throw draining();
        }
        mayHaveEffect = true;
        return response;
      } finally {
        timed.detachAndCancel(previous, null);
      }
    }

    /** Splits the default timeout of 10 s into 2.5, 2.5 and 5 s. */
    private long attemptDeadline(Q request, long started, long limit) {
      long forSize = request.getSerializedSize() * TIMEOUT_PER_BYTE;
      long allowed = Math.max(Math.max(ATTEMPT_TIMEOUT, forSize), sentAt - started);
      return limit - sentAt < 2 * allowed ? limit : sentAt + allowed;
    }

    private boolean isRetryable(
        CallException failure, Channels source, ManagedChannel channel, String bearer) {
      return switch (failure.kind()) {
        case UNAVAILABLE, DEADLINE_EXCEEDED -> true;
        case QUOTA -> failure.retryAfter().isPresent();
        case UNAUTHENTICATED ->
            !Objects.equals(token.reload(), bearer) || source.reloadTls(channel);
        default -> false;
      };
    }
  }
}
