package io.claimlock.spring;

import static io.claimlock.OnLeaseOver.TAKE_OVER;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import jakarta.annotation.PostConstruct;
import java.math.BigDecimal;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.NullSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Lazy;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.util.ClassUtils;

/** Annotations that cannot work stop the application, without a call to the server. */
@SuppressWarnings("unused")
class AnnotationStartupTest {
  static class Valid {
    @Locked("#general")
    public void run(String id, Shop.Charge charge) {}
  }

  static class Key {
    @Idempotent(key = "#id", scope = "", onLeaseOver = TAKE_OVER)
    public void run(String id) {}
  }

  static class NoScope {
    @Idempotent(key = "#{#id}", onLeaseOver = TAKE_OVER)
    public void run(String id) {}
  }

  static class Placeholder {
    @Locked("${job}")
    public void run() {}
  }

  static class Cron {
    @Scheduled(fixedRate = 1000)
    @Scheduled(cron = "@daily")
    @Locked("a")
    public void run() {}
  }

  static class NoCodec {
    @Idempotent(key = "#{1}", codec = "absent", scope = "", onLeaseOver = TAKE_OVER)
    public void run() {}
  }

  static class Streamed {
    @Idempotent(key = "#{1}", scope = "", onLeaseOver = TAKE_OVER)
    public Stream<String> run() {
      return Stream.of();
    }
  }

  static class Later {
    @Locked("a")
    public CompletableFuture<String> run() {
      return new CompletableFuture<>();
    }
  }

  static class Lease {
    @Locked(value = "a", lease = "soon")
    public void run() {}
  }

  static class Fixed {
    @Locked(value = "a", renew = false)
    public void run() {}
  }

  @Lazy
  static class Private {
    @Locked("a")
    private void run() {}
  }

  static class Static {
    @Locked("a")
    public static void run() {}
  }

  static class Final {
    @Locked("a")
    public final void run() {}
  }

  static class Init {
    @PostConstruct
    @Locked("a")
    public void run() {}
  }

  static class Listener {
    @TransactionalEventListener
    @Locked("a")
    public void run(String event) {}
  }

  @EnableTransactionManagement(order = 0)
  static class Outer {
    @TransactionalEventListener
    @Transactional(propagation = Propagation.REQUIRES_NEW)
    @Locked("a")
    public void run(String event) {}
  }

  static class Early extends Valid implements BeanFactoryPostProcessor {
    @Override
    public void postProcessBeanFactory(ConfigurableListableBeanFactory beans) {}
  }

  @ParameterizedTest
  @CsvSource({
    "Key, #{...}",
    "NoScope, add scope = \"\"",
    "Placeholder, with #{'${job}'}",
    "Cron, add holdAtLeast",
    "NoCodec, Codec bean",
    "Streamed, returns a stream",
    "Later, before it returns",
    "Lease, use a duration",
    "Fixed, needs a lease",
    "Private, private or static",
    "Static, private or static",
    "Final, not final",
    "Init, lifecycle",
    "Listener, REQUIRES_NEW",
    "Outer, default order",
    "Early, no proxy"
  })
  void refusesToStart(String bean, String message) throws Exception {
    Class<?> type = Class.forName(getClass().getName() + "$" + bean);
    assertThatThrownBy(() ->
            new AnnotationConfigApplicationContext(ClaimlockAutoConfiguration.class, type).close())
        .hasMessageContaining(message);
  }

  private static Template scope(String text) {
    var run = ClassUtils.getMethod(Valid.class, "run", String.class, Shop.Charge.class);
    return new Template(AnnotatedMethod.of(run, Valid.class), Template.Use.SCOPE, text);
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "authentication.name",
        "principal.username",
        "authentication.getName()",
        "id",
        "#id",
        "user-#id",
        "{id}",
        "charge.id",
        "id.bytes",
        "id.getBytes()",
        "@users.current()",
        "#{#id",
        "#{#id +}",
        "#{#idd}",
        "#{id}",
        "#{#charge.idd}",
        "#{@users.id}"
      })
  void refusesScope(String text) {
    assertThatThrownBy(() -> scope(text)).hasMessageContaining("has the scope");
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "billing.eu",
        "charge",
        "charge.v2",
        "charge.notify",
        "authentication.events",
        "shop#1",
        "shop#id#{#id}",
        "POST /orders/{id}",
        "Billing.run()",
        "authentication.tokens",
        "#{'charge.id'}",
        "#{#p0}##{#charge?.amount.scale()}",
        "#{{#charge}.![id][0]}",
        "#{{a: 1}[a]}",
        "#{T(String).valueOf(#id.bytes.length)}"
      })
  void acceptsScope(String text) {
    scope(text).expand(new Object[] {"a", new Shop.Charge("b", BigDecimal.ONE)});
  }

  @ParameterizedTest
  @NullSource
  @ValueSource(strings = {" ", "null", "[object Object]"})
  void refusesOwner(String id) {
    assertThatThrownBy(() -> scope("user-#{#id}").expand(new Object[] {id, null}))
        .hasMessageContaining("has no value");
  }

  @Test
  void aQuotedPlaceholderKeepsItsName() {
    assertThat(scope("#{'${job}'}").expand(new Object[2])).isEqualTo("${job}");
  }
}
