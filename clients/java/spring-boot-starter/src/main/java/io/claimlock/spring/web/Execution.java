package io.claimlock.spring.web;

import com.google.common.base.Throwables;
import com.google.protobuf.ByteString;
import io.claimlock.CallException;
import io.claimlock.CallPendingException;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.ClaimlockException;
import io.claimlock.LeaseLostException;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.spring.web.IdempotencyListener.Event;
import io.claimlock.spring.web.Progress.Stage;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.AsyncEvent;
import jakarta.servlet.AsyncListener;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.web.context.request.async.WebAsyncUtils;
import org.springframework.web.util.DisconnectedClientHelper;

/**
 * One run of a handler under a claim, which it completes or abandons before the response is sent.
 */
final class Execution implements AsyncListener {
  /** Statuses that ask the client to try again. */
  private static final Set<Integer> TRANSIENT = Set.of(408, 409, 425, 429);

  /** Statuses with which authentication and rate limiters refuse a request. */
  private static final Set<Integer> REFUSALS = Set.of(401, 429);

  /** Where Spring MVC records an exception that a handler such as a controller advice resolved. */
  static final String HANDLED_EXCEPTION =
      "org.springframework.web.servlet.DispatcherServlet.EXCEPTION";

  private static final StoredResponse SERVER_ERROR =
      Responses.toStored(500, Map.of(Responses.ERROR_PAGE, List.of("true")), ByteString.EMPTY);

  /** Unlike Spring's request context, applications do not copy this to other threads. */
  static final ThreadLocal<Execution> CURRENT = new ThreadLocal<>();

  final Progress progress = new Progress();
  final IdempotencyFilter filter;
  final Claim claim;
  final String scope;
  boolean failsOpen;

  private final IdempotencyOptions options;
  private final HttpServletRequest request;
  private final BufferedResponse response;
  private final ClaimOptions claimOptions;
  private final String issuer;
  private final AtomicBoolean isFinished = new AtomicBoolean();
  private boolean hasDefaultStatuses;
  private boolean isRejected;
  private volatile boolean isAsync;

  /** The handler has run by then, so a refusal on a later dispatch does not mean "no effect". */
  private volatile boolean wasAsync;

  /** Set after an async timeout or error, when the handler may still be running. */
  private volatile boolean isOrphaned;

  private volatile LateResult late;

  Execution(
      IdempotencyFilter filter,
      HttpServletRequest request,
      HttpServletResponse response,
      Claim claim,
      ClaimOptions claimOptions,
      String scope,
      String issuer) {
    this.filter = filter;
    this.options = filter.options;
    this.request = new AsyncTrackingRequest(request);
    this.response = new BufferedResponse(response);
    this.claim = claim;
    this.claimOptions = claimOptions;
    this.scope = scope;
    this.issuer = issuer;
    failsOpen = options.failsOpen;
    hasDefaultStatuses = options.storedStatuses == null;
  }

  void start(FilterChain chain) throws IOException, ServletException, Rejection {
    claim.markRunning();
    if (claim.isLost()) {
      claim.fail(new NoEffectException("the lease expired before the handler started"));
      throw new Rejection(Problem.UNAVAILABLE);
    }
    dispatch(request, response, chain);
  }

  /** Runs the first or an async dispatch, and finishes unless it continues asynchronously. */
  void dispatch(ServletRequest dispatched, ServletResponse output, FilterChain chain)
      throws IOException, ServletException {
    isAsync = false;
    if (wasAsync) {
      // CompletableFuture.orTimeout and time limiters leave the work running.
      isOrphaned |=
          (late == null || !late.isCallable)
              && WebAsyncUtils.getAsyncManager(dispatched).getConcurrentResult()
                  instanceof TimeoutException;
      late = isOrphaned ? late : null;
    }
    CURRENT.set(this);
    try {
      chain.doFilter(dispatched, output);
    } catch (Throwable e) {
      // A handler that started async work before it threw may still be running.
      isOrphaned |= isAsync;
      if (isOrphaned) {
        awaitHandler();
      } else if (!isFinished.getAndSet(true)) {
        fail(e instanceof ServletException && e.getCause() != null ? e.getCause() : e);
        Rejection rejection = unresolvedStep(request, true);
        if (rejection != null) {
          if (!Throwables.getCausalChain(e).contains(claim.endSteps().orElseThrow())) {
            IdempotencyFilter.LOG.log(Level.WARNING, "the handler threw with a step unresolved", e);
          }
          response.capture();
          response.replaceWith(filter.problem(request, rejection));
          return;
        }
      }
      throw e;
    } finally {
      CURRENT.remove();
    }
    if (!isAsync) {
      finish();
    }
  }

  /** Applies the stricter options of an inner filter. */
  void join(IdempotencyOptions inner) {
    failsOpen &= inner.failsOpen;
    hasDefaultStatuses &= inner.storedStatuses == null;
    if (inner.onLeaseOver == OnLeaseOver.MARK_UNCERTAIN
        && options.onLeaseOver != inner.onLeaseOver) {
      claim.markUncertainOnLeaseOver();
    }
  }

  /** An inner filter responds instead of the handler, so the response must not be stored. */
  void reject() {
    isRejected = true;
  }

  private void finish() throws IOException {
    if (isFinished.getAndSet(true)) {
      return;
    }
    StoredResponse replacement;
    if (isOrphaned) {
      lateResult().await();
      replacement = isHiddenFailure(request, response.capture().getStatus()) ? SERVER_ERROR : null;
    } else {
      replacement = settle(request, response);
    }
    if (replacement == null) {
      response.release();
    } else {
      response.replaceWith(replacement);
    }
  }

  /** Receives the result of the async work that the current dispatch starts. */
  LateResult lateResult() {
    if (late == null) {
      late = new LateResult(this, request, response);
    }
    return late;
  }

  private void awaitHandler() {
    if (!isFinished.getAndSet(true)) {
      lateResult().await();
    }
  }

  /** Completes or abandons the claim. Returns what to send instead of the response, or null. */
  StoredResponse settle(HttpServletRequest request, BufferedResponse response) {
    StoredResponse replacement = null;
    try (claim) {
      StoredResponse captured = response.capture();
      int status = captured.getStatus();
      var handled = (Throwable) request.getAttribute(HANDLED_EXCEPTION);
      Stage stage = progress.stage();
      RuntimeException unresolved = claim.endSteps().orElse(null);
      boolean mayFree = hasDefaultStatuses && !wasAsync && !claim.wasUsed();
      boolean isRefusal = hasDefaultStatuses && !claim.wasUsed() && REFUSALS.contains(status);
      // The handler itself may pass on a provider's refusal, after a charge.
      boolean isRefused =
          mayFree
              && ((isRefusal && !progress.hasStarted(handled))
                  || (stage == Stage.ADVICE && progress.prevent()));
      boolean isRouted =
          mayFree
              && status / 100 == 3
              && (stage == Stage.UNSEEN || stage == Stage.PREPARING)
              && Redirects.isRouting(Redirects.url(request), captured);
      if (unresolved != null) {
        fail(unresolved);
        Rejection rejection = unresolvedStep(request, status >= 500);
        replacement = rejection == null ? null : filter.problem(request, rejection);
      } else if (isHiddenFailure(request, status)) {
        fail(handled);
        replacement = SERVER_ERROR;
      } else if (handled instanceof NoEffectException) {
        fail(handled);
      } else if (!claim.wasUsed() && (isRejected || isRefused)) {
        fail(new NoEffectException("refused"));
      } else if (isRouted) {
        fail(new NoEffectException("redirected"));
        var key = Redirects.key(claimOptions, claim.key(), request);
        Redirects.store(
            filter.client, key, Redirects.url(request), captured, options.responseRetention);
      } else if (handled != null && status >= 500) {
        fail(handled);
      } else if (isRejected || isRefusal || !isStored(request, status)) {
        fail(new UnstoredStatus());
      } else {
        replacement =
            store(request, Issuer.add(issuer, toRecord(request, captured, response.isStreaming())));
      }
    } catch (Rejection rejection) {
      replacement = filter.problem(request, rejection);
    }
    return replacement;
  }

  /**
   * Spring leaves the status as it is for what looks like a client disconnect. This response never
   * reports one, so the broken connection was the handler's own.
   */
  private static boolean isHiddenFailure(HttpServletRequest request, int status) {
    return request.getAttribute(HANDLED_EXCEPTION) instanceof Throwable handled
        && status < 300
        && DisconnectedClientHelper.isClientDisconnectedException(handled);
  }

  /** Reports an unresolved step. Returns what replaces the handler's outcome, or null. */
  private Rejection unresolvedStep(HttpServletRequest request, boolean hasHandlerFailed) {
    RuntimeException error = claim.endSteps().orElse(null);
    if (error == null) {
      return null;
    }
    if (error instanceof ClaimRejectedException e && !(e instanceof CallPendingException)) {
      boolean isMismatch = e.result() instanceof ClaimResult.Mismatch;
      filter.notify(isMismatch ? Event.MISMATCH : Event.CONFLICT, request, null);
      return new Rejection(isMismatch ? Problem.MISMATCH : Problem.IN_FLIGHT);
    }
    filter.notify(
        error instanceof LeaseLostException ? Event.LOST : Event.STORE_ERROR, request, error);
    boolean isDatabaseOrUsageError = !(error instanceof ClaimlockException);
    return hasHandlerFailed && isDatabaseOrUsageError ? null : new Rejection(Problem.IN_FLIGHT);
  }

  private void fail(Throwable cause) {
    if (!wasAsync && !claim.wasUsed() && progress.prevent()) {
      claim.fail(new NoEffectException("the handler did not start"));
    } else {
      claim.fail(cause);
    }
  }

  private boolean isStored(HttpServletRequest request, int status) {
    try {
      if (options.storedStatuses != null) {
        return options.storedStatuses.test(status);
      }
    } catch (RuntimeException e) {
      filter.notify(Event.STORE_ERROR, request, e);
    }
    return status >= 200 && status < 500 && !TRANSIENT.contains(status);
  }

  /** What to store, or null to complete the key without a response. */
  private StoredResponse toRecord(
      HttpServletRequest request, StoredResponse captured, boolean isStreamed) {
    if (options.storeAs == null) {
      return isStreamed ? null : captured;
    }
    try {
      var reference = ByteString.copyFromUtf8(options.storeAs.apply(captured));
      return StoredResponse.newBuilder().setBody(reference).build();
    } catch (RuntimeException e) {
      // The work is done, so the key must still be completed.
      filter.notify(Event.STORE_ERROR, request, e);
      return null;
    }
  }

  /** Returns the response to send instead of the handler's, or null. */
  private StoredResponse store(HttpServletRequest request, StoredResponse record) throws Rejection {
    try {
      complete(request, claim, record);
      return null;
    } catch (LeaseLostException e) {
      filter.notify(Event.LOST, request, e);
    }
    try {
      // The work is done, so this call must not be shed. Any wait exempts it.
      ClaimResult result =
          filter.client.claim(claimOptions.token(claim.token()).maxWait(Duration.ofNanos(1)));
      if (result instanceof ClaimResult.Replay replay && replay.response().isPresent()) {
        return filter.replay(request, replay, issuer);
      }
      if (result instanceof Claim again) {
        // The server has no record of the key, so no other result competes with this one.
        try (again) {
          complete(request, again, record);
          return null;
        }
      }
    } catch (ClaimlockException e) {
      // The client's retry will find out what became of the key.
    }
    throw new Rejection(Problem.LOST);
  }

  private void complete(HttpServletRequest request, Claim held, StoredResponse record)
      throws Rejection {
    try {
      held.complete(record, null, record == null ? null : options.responseRetention);
    } catch (CallException e) {
      boolean isRecordInvalid = e.kind() == CallException.Kind.INVALID && record != null;
      if (!isRecordInvalid && !failsOpen) {
        // Closing the claim retries in the background.
        throw new Rejection(Problem.NOT_STORED, e);
      }
      filter.notify(Event.STORE_ERROR, request, e);
      if (isRecordInvalid) {
        complete(request, held, null);
      }
    }
  }

  /** Finishes a request that was completed without another dispatch. */
  @Override
  public void onComplete(AsyncEvent event) throws IOException {
    if (!isOrphaned) {
      finish();
    } else {
      awaitHandler();
    }
  }

  @Override
  public void onTimeout(AsyncEvent event) {
    isOrphaned = true;
  }

  @Override
  public void onError(AsyncEvent event) {
    isOrphaned = true;
  }

  @Override
  public void onStartAsync(AsyncEvent event) {}

  /** Names the cause in the abandon reason that operators see. */
  private static final class UnstoredStatus extends Exception {}

  private final class AsyncTrackingRequest extends HttpServletRequestWrapper {
    AsyncTrackingRequest(HttpServletRequest request) {
      super(request);
    }

    @Override
    public AsyncContext startAsync() {
      // The container would use the unwrapped request and response.
      return startAsync(this, response);
    }

    @Override
    public AsyncContext startAsync(ServletRequest asyncRequest, ServletResponse asyncResponse) {
      lateResult();
      AsyncContext context = super.startAsync(asyncRequest, asyncResponse);
      context.addListener(Execution.this);
      isAsync = true;
      wasAsync = true;
      return context;
    }
  }
}
