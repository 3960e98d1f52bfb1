package io.claimlock;

import io.claimlock.v1.Lost;
import java.util.concurrent.CompletionStage;

/**
 * A claim or lock. Unless its lease is fixed, the client renews it in the background until it is
 * closed. Thread-safe.
 */
public abstract sealed class Lease implements AutoCloseable permits Claim, DistributedLock {
  final Session session;
  final Renewer renewer;
  private final String token;
  private final long fencingToken;
  volatile boolean isRunning;

  Lease(Session session, Renewer renewer, String token, long fencingToken) {
    this.session = session;
    this.renewer = renewer;
    this.token = token;
    this.fencingToken = fencingToken;
    renewer.clock.span.begin(fencingToken);
  }

  /** The token that identifies this grant to the server. */
  public String token() {
    return token;
  }

  /** Higher than that of every earlier grant. The systems you write to should reject lower ones. */
  public long fencingToken() {
    return fencingToken;
  }

  /** Whether the lease was lost, by the server's report or the local clock. Makes no call. */
  public boolean isLost() {
    return renewer.clock.loss() != null;
  }

  /** Throws {@link LeaseLostException} if the lease was lost. Call it before each side effect. */
  public void checkHeld() {
    LeaseLostException loss = renewer.clock.loss();
    if (loss != null) {
      renewer.clock.recordExpiry();
      // A new instance, because try-with-resources cannot suppress an exception with itself.
      throw new LeaseLostException(loss);
    }
  }

  /** Completes, on a background thread, when the lease is lost. */
  public CompletionStage<LeaseLostException> whenLost() {
    return renewer.clock.whenLost();
  }

  /**
   * Declares that work runs under this lease until it is closed, so that {@link Claimlock#close}
   * waits briefly for that. Call {@link #checkHeld} afterwards.
   */
  public void markRunning() {
    isRunning = true;
  }

  /** Reports the lease as lost and lets it expire. Use it if the work may still be running. */
  public void stopRenewing() {
    lose(new LeaseLostException(LeaseLostException.Reason.NOT_RENEWED, "renewal was stopped"));
  }

  @Override
  public abstract void close();

  /** Called once the session has registered the lease. */
  void start() {
    renewer.start();
  }

  /** Asks the work to stop, because the client is closing. */
  void signalClosing() {
    renewer.clock.lose(session.closing);
  }

  /** The closing client's last chance to send a call. Work may still be using the lease. */
  abstract void shutDown();

  final LeaseLostException lose(LeaseLostException loss) {
    renewer.clock.lose(loss);
    finish();
    return loss;
  }

  final LeaseLostException lose(Lost lost) {
    renewer.clock.lose(lost);
    return lose(LeaseLostException.from(lost));
  }

  final void finish() {
    renewer.stop();
    session.leases.remove(this);
  }
}
