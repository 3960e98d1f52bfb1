package io.claimlock.spring;

import io.claimlock.Resumer;
import java.util.List;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.context.SmartLifecycle;

/** Runs the application's {@link Resumer} beans only while all other beans are usable. */
final class ResumerLifecycle implements SmartLifecycle {
  private final ObjectProvider<Resumer> beans;
  private volatile List<Resumer> running = List.of();

  ResumerLifecycle(ObjectProvider<Resumer> beans) {
    this.beans = beans;
  }

  @Override
  public void start() {
    running = beans.stream().map(Resumer::start).toList();
  }

  @Override
  public void stop() {
    running.forEach(Resumer::close);
    running = List.of();
  }

  @Override
  public boolean isRunning() {
    return !running.isEmpty();
  }
}
