package io.claimlock.spring;

import io.claimlock.SqlExecutor;
import jakarta.persistence.EntityManager;
import java.util.List;
import org.hibernate.Session;
import org.springframework.util.Assert;

/** Runs {@code once} and {@code fence} in an entity manager's transaction. Requires Hibernate. */
public final class JpaTransaction implements SqlExecutor<RuntimeException> {
  private final EntityManager entities;

  public JpaTransaction(EntityManager entities) {
    this.entities = entities;
  }

  @Override
  public String execute(String sql, List<String> parameters) {
    Assert.state(
        entities.isJoinedToTransaction(),
        "no open transaction: call once and fence under @Transactional; pass callOnce a DataSource");
    // As a native query, fence's LOCK TABLE would evict the whole second-level cache.
    return entities
        .unwrap(Session.class)
        .doReturningWork(connection -> SqlExecutor.of(connection).execute(sql, parameters));
  }

  @Override
  public void flush() {
    entities.flush();
  }
}
