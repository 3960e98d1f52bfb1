package io.claimlock;

import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.common.base.Throwables;
import com.google.common.util.concurrent.Uninterruptibles;
import java.time.Duration;

/** One candidate. Work has its own thread, so that a loss never interrupts the caller's. */
final class Election<T> {
  private final LeadOptions options;
  private final Work<DistributedLock, T, ?> work;
  private T result;
  private Throwable failure;

  Election(LeadOptions options, Work<DistributedLock, T, ?> work) {
    this.options = options;
    this.work = work;
  }

  static void warn(Throwable error) {
    Session.LOG.log(System.Logger.Level.WARNING, "leader election error; retrying", error);
  }

  T lead(Session session) {
    for (int failures = 0; ; ) {
      try {
        DistributedLock lock = campaign(session);
        long elected = now();
        runTerm(lock);
        if (failure == null) {
          return result;
        }
        failures = now() - elected > 5 * SECOND ? 0 : failures;
      } catch (ClaimlockException e) {
        if (e instanceof CallException call && call.isFatal()) {
          throw e;
        }
        failure = e;
      }
      options.onError.accept(failure);
      session.pause(Durations.backoff(++failures, 5 * SECOND));
    }
  }

  private DistributedLock campaign(Session session) {
    // The first request does not wait, so that an unresponsive server fails it in time.
    for (var wait = Duration.ZERO; ; wait = Duration.ofHours(1)) {
      try {
        return DistributedLock.acquire(session, options.lock.maxWait(wait), true, null);
      } catch (LockHeldException e) {
        session.pause(wait.isZero() ? 0 : SECOND / 10);
      }
    }
  }

  /** Throws if the term was cancelled or lost. Otherwise, sets the work's result or failure. */
  private void runTerm(DistributedLock lock) {
    failure = null;
    ClaimlockException end;
    var worker = new Thread(() -> runWork(lock), "claimlock-leader");
    try {
      lock.markRunning();
      worker.start();
      lock.whenLost().thenRun(worker::interrupt);
      worker.join();
      end = lock.renewer.clock.loss();
      end = lock.session.closing.equals(end) ? Rpc.closed() : end;
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      end = Rpc.interrupted();
      worker.interrupt();
      Uninterruptibles.joinUninterruptibly(worker, options.grace, NANOSECONDS);
      if (worker.isAlive()) {
        lock.stopRenewing();
        Uninterruptibles.joinUninterruptibly(worker);
      }
    } finally {
      lock.renewer.clock.endTerm();
      lock.session.quietly(lock::close);
    }
    if (end != null) {
      if (failure != null && !isCancellation(Throwables.getRootCause(failure))) {
        options.onError.accept(failure);
      }
      throw end;
    }
  }

  private static boolean isCancellation(Throwable error) {
    return error instanceof InterruptedException
        || error instanceof LeaseLostException
        || (error instanceof CallException call && call.kind() == CallException.Kind.CANCELLED);
  }

  private void runWork(DistributedLock lock) {
    try {
      lock.checkHeld();
      result = work.run(lock);
    } catch (Throwable e) {
      failure = e;
    }
    // A later loss must not make finished work run again.
    lock.renewer.clock.stop();
  }
}
