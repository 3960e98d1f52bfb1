package io.claimlock.spring;

import static io.claimlock.OnLeaseOver.MARK_UNCERTAIN;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.junit.jupiter.params.provider.Arguments.arguments;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonInclude;
import com.fasterxml.jackson.annotation.JsonIncludeProperties;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonProperty.Access;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.annotation.JsonSerialize;
import com.fasterxml.jackson.databind.util.StdConverter;
import io.claimlock.ClaimRejectedException;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.LockHeldException;
import io.claimlock.LockOptions;
import io.claimlock.NotStoredException;
import io.claimlock.TestServer;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Version;
import jakarta.validation.ConstraintViolationException;
import jakarta.validation.constraints.Positive;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.RoundingMode;
import java.nio.file.Path;
import java.time.DayOfWeek;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneId;
import java.time.ZonedDateTime;
import java.util.EnumSet;
import java.util.HashSet;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.hibernate.Hibernate;
import org.hibernate.cfg.Configuration;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.http.ResponseEntity;
import org.springframework.messaging.support.MessageBuilder;
import org.springframework.security.access.AccessDeniedException;
import org.springframework.security.access.prepost.PreAuthorize;
import org.springframework.security.config.annotation.method.configuration.EnableMethodSecurity;
import org.springframework.security.core.authority.AuthorityUtils;
import org.springframework.security.core.context.SecurityContextHolder;
import org.springframework.security.oauth2.jwt.Jwt;
import org.springframework.security.oauth2.server.resource.authentication.JwtAuthenticationToken;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.Assert;
import org.springframework.validation.annotation.Validated;
import org.springframework.validation.beanvalidation.MethodValidationPostProcessor;

/** What {@link Idempotent} compares, replays and frees. */
@Timeout(60)
class IdempotentTest {
  private static final AtomicInteger runs = new AtomicInteger();
  private static final BigDecimal PRICE = new BigDecimal("12345678901234567.80");
  private static TestServer server;
  private static AnnotationConfigApplicationContext context;
  private static Service service;
  private static Supplier<?> body;
  private static boolean isDatabaseDown;

  private final String key = UUID.randomUUID().toString();

  static class Order {
    @JsonProperty(access = Access.READ_ONLY)
    public Long id;

    @JsonIgnore public String secret;
    public Object extra;
    public Account account;
    final Object monitor = new Object();
    public ZonedDateTime at;
    public JsonNode tree;
    public Set<DayOfWeek> days;
    int hidden;

    @JsonFormat(pattern = "yyyy-MM-dd HH:mm", timezone = "UTC")
    public Instant minute;

    @JsonInclude(JsonInclude.Include.NON_EMPTY)
    public List<String> notes;

    @JsonSerialize(converter = Round.class)
    public BigDecimal rounded;

    @JsonFormat(pattern = "yyyy-MM-dd HH:mmXXX")
    public ZonedDateTime zoned;

    @JsonFormat(pattern = "yyyy-MM-dd HH:mm")
    public Optional<LocalDateTime> local = Optional.empty();

    @JsonIgnoreProperties("cents")
    public List<Deposit> deposits;

    @JsonIncludeProperties("id")
    public Order parent;

    public Price price;
  }

  @JsonIncludeProperties("total")
  record Price(
      @JsonProperty("total") @JsonSerialize(converter = Round.class) BigDecimal amount, int cost) {}

  static class Round extends StdConverter<BigDecimal, BigDecimal> {
    @Override
    public BigDecimal convert(BigDecimal value) {
      return value.setScale(2, RoundingMode.DOWN);
    }
  }

  static class RushOrder extends Order {}

  @Entity
  @JsonIgnoreProperties("hibernateLazyInitializer")
  public static class Account {
    @Id long id;

    @SuppressWarnings("unused")
    @Version
    private Long version;

    @JsonIgnore @ElementCollection List<String> history;

    public long getId() {
      return id;
    }
  }

  record Deposit(int cents) {}

  record Refund(int cents) {}

  record Typed(@JsonTypeInfo(use = JsonTypeInfo.Id.NAME) Set<Record> items) {}

  record Batch(Iterator<?> items) {}

  record Basket(List<Integer> items) {
    public Stream<Integer> getSorted() {
      return items.stream().sorted();
    }
  }

  static class Money {
    public String currency = "EUR";
    final int cents;
    final UUID trace = UUID.randomUUID();

    Money(int cents) {
      this.cents = cents;
    }
  }

  // The offset puts method security inside @Idempotent.
  @EnableMethodSecurity(offset = Integer.MAX_VALUE - 250)
  @EnableTransactionManagement
  @Import({ClaimlockAutoConfiguration.class, MethodValidationPostProcessor.class, Service.class})
  static class Application {
    @Bean
    Codec<String> text() {
      return Codec.TEXT;
    }

    @Bean
    SettingsCustomizer endpoint() {
      return settings -> settings.endpoint(server.endpoint());
    }

    @Bean
    Shop.Transactions transactions() {
      return new Shop.Transactions() {
        @Override
        protected void doBegin(Object transaction, TransactionDefinition definition) {
          Assert.state(!isDatabaseDown, "no connection");
        }
      };
    }
  }

  @Validated
  static class Service {
    private static Object run() {
      runs.incrementAndGet();
      return body.get();
    }

    @Idempotent(key = "#{#key}", operation = "order", scope = "", onLeaseOver = MARK_UNCERTAIN)
    public Order order(String key, Object request) {
      return (Order) run();
    }

    @Idempotent(
        key = "#{#key}",
        operation = "order",
        payload = "#{#order.extra}",
        scope = "",
        onLeaseOver = MARK_UNCERTAIN)
    public void save(String key, Order order) {
      order.id = (long) runs.incrementAndGet();
    }

    @Idempotent(key = "#{#key}", scope = "", onLeaseOver = MARK_UNCERTAIN)
    public ResponseEntity<Deposit> entity(String key) {
      return ResponseEntity.status(201)
          .header("Link", "a", "b")
          .body(new Deposit(runs.incrementAndGet()));
    }

    @Idempotent(key = "#{#key}", codec = "text", scope = "", onLeaseOver = MARK_UNCERTAIN)
    public String text(String key) {
      return "run " + runs.incrementAndGet();
    }

    @Transactional
    @PreAuthorize("hasAuthority('pay')")
    @Locked("#{#key}")
    @Idempotent(key = "#{#key}", scope = "u#{authentication.name}", onLeaseOver = MARK_UNCERTAIN)
    public void pay(String key, @Positive int cents) {
      run();
    }

    @TransactionalEventListener
    @Transactional(propagation = Propagation.REQUIRES_NEW)
    @Idempotent(key = "#{#key}", scope = "", onLeaseOver = MARK_UNCERTAIN)
    public void on(String key) {
      run();
    }
  }

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    server = new TestServer(directory);
    context = new AnnotationConfigApplicationContext(Application.class);
    service = context.getBean(Service.class);
  }

  @AfterAll
  static void stop() {
    SecurityContextHolder.clearContext();
    try (var _ = server) {
      context.close();
    }
  }

  @BeforeEach
  void reset() {
    runs.set(0);
    body = () -> null;
    Shop.Transactions.onCommit = () -> {};
    signIn("a", "pay");
  }

  @AfterEach
  void ranOnce() {
    assertThat(runs).hasValue(1);
  }

  private static void signIn(String issuer, String authority) {
    var jwt = Jwt.withTokenValue("t").header("alg", "none").issuer(issuer).subject("anna").build();
    SecurityContextHolder.getContext()
        .setAuthentication(
            new JwtAuthenticationToken(jwt, AuthorityUtils.createAuthorityList(authority)));
  }

  private static Order order(Consumer<Order> change) {
    var order = new Order();
    change.accept(order);
    return order;
  }

  static Stream<Order> restorable() {
    return Stream.of(
        order(o -> o.id = 7L),
        order(o -> o.extra = Map.of("a", PRICE, "b", List.of(1, 1L, 0.1, 0.1f, BigDecimal.TEN))),
        order(o -> o.at = Instant.EPOCH.atZone(ZoneId.of("Europe/Berlin"))),
        order(o -> o.tree = new ObjectMapper().createObjectNode().put("a", PRICE).put("b", 1L)),
        order(o -> o.days = Set.of(DayOfWeek.values())));
  }

  @ParameterizedTest
  @MethodSource
  void restorable(Order result) {
    body = () -> result;
    service.order(key, 1);
    assertThat(service.order(key, 1))
        .extracting("id", "extra", "at", "tree", "days")
        .containsExactly(result.id, result.extra, result.at, result.tree, result.days);
  }

  static Stream<Arguments> declared() {
    var id = UUID.randomUUID();
    var zoned = Instant.EPOCH.atZone(ZoneId.of("Europe/Paris"));
    var local = zoned.toLocalDateTime();
    return Stream.of(
        arguments(order(o -> o.zoned = zoned.plusSeconds(1)), "zoned", zoned.withFixedOffsetZone()),
        arguments(
            order(o -> o.local = Optional.of(local.plusSeconds(1))), "local", Optional.of(local)),
        arguments(
            order(o -> o.deposits = List.of(new Deposit(1))), "deposits", List.of(new Deposit(0))),
        arguments(order(o -> o.parent = order(p -> p.extra = 1)), "parent.extra", null),
        arguments(order(o -> o.price = new Price(PRICE, 1)), "price", new Price(PRICE, 0)),
        arguments(order(o -> o.rounded = new BigDecimal("1.5")), "rounded", new BigDecimal("1.50")),
        arguments(order(o -> o.secret = "s"), "secret", null),
        arguments(order(o -> o.minute = Instant.ofEpochMilli(1500)), "minute", Instant.EPOCH),
        arguments(order(o -> o.notes = List.of()), "notes", null),
        arguments(order(o -> o.extra = new Deposit(1)), "extra", Map.of("cents", 1)),
        arguments(
            order(o -> o.extra = Map.of(1, Set.of(id), 2, PRICE)),
            "extra",
            Map.of("1", List.of(id.toString()), "2", PRICE)));
  }

  @ParameterizedTest
  @MethodSource
  void declared(Order result, String field, Object replayed) {
    body = () -> result;
    service.order(key, 1);
    assertThat(service.order(key, 1)).hasFieldOrPropertyWithValue(field, replayed);
  }

  @Test
  void nonAsciiKeyAndLock() {
    service.pay("büro", 1);
    service.pay("büro", 1);
  }

  static Stream<Order> lossy() {
    return Stream.of(
        new RushOrder(),
        order(o -> o.rounded = new BigDecimal("1.255")),
        order(o -> o.price = new Price(new BigDecimal("1.255"), 0)),
        order(o -> o.parent = new RushOrder()),
        order(o -> o.extra = List.of(new Money(1))),
        order(o -> o.extra = Map.of("a", order(inner -> inner.hidden = 1))),
        order(o -> o.hidden = 1));
  }

  @ParameterizedTest
  @MethodSource
  void lossy(Order result) {
    body = () -> result;
    assertThat(service.order(key, 1)).isSameAs(result);
    assertThatThrownBy(() -> service.order(key, 1)).hasMessageContainingAll("changes", "codec");
  }

  @Test
  void hibernateProxy() {
    var database =
        new Configuration()
            .setProperty("hibernate.connection.url", "jdbc:h2:mem:" + key)
            .setProperty("hibernate.hbm2ddl.auto", "create")
            .addAnnotatedClass(Account.class);
    try (var sessions = database.buildSessionFactory();
        var session = sessions.openSession()) {
      var account = new Account();
      account.id = 7;
      sessions.inTransaction(writer -> writer.persist(account));
      Account proxy = session.getReference(Account.class, 7L);
      Account loaded = (Account) Hibernate.unproxy(proxy);
      body = () -> order(o -> o.account = proxy);
      service.order(key, proxy);
      assertThat(service.order(key, account).account.id).isEqualTo(7);
      assertThat(Hibernate.isInitialized(loaded.history)).isFalse();
    }
  }

  @Test
  void payloadCanBeAdded() {
    service.order(key, new RushOrder());
    service.save(key, new RushOrder());
  }

  @Test
  void responseEntity() {
    assertThat(service.entity(key)).isEqualTo(service.entity(key));
  }

  @Test
  void customCodec() {
    assertThat(service.text(key)).isEqualTo(service.text(key));
    var options =
        Shop.takeOver(key).operation(Service.class.getName() + ".text").json("[\"" + key + "\"]");
    assertThat(context.getBean(Claimlock.class).idempotent(options, Codec.TEXT, c -> "").value())
        .isEqualTo("run 1");
  }

  private static Object message(int cents, String account) {
    return MessageBuilder.withPayload(new Deposit(cents)).setHeader("account", account).build();
  }

  private static Object consumed(long offset, int cents) {
    return new ConsumerRecord<>("deposits", 0, offset, null, new Deposit(cents));
  }

  static Stream<Arguments> compares() {
    var days = EnumSet.allOf(DayOfWeek.class);
    return Stream.of(
        arguments(new HashSet<>(days), days, Set.of(DayOfWeek.MONDAY)),
        arguments(order(o -> o.days = Set.copyOf(days)), order(o -> o.days = days), new Order()),
        arguments(Set.of("a", "b"), Set.of("b", "a"), List.of("b", "a")),
        arguments(message(1, "a"), message(1, "a"), message(2, "a")),
        arguments(message(1, "a"), message(1, "a"), message(1, "b")),
        arguments(consumed(1, 1), consumed(2, 1), consumed(1, 2)),
        arguments(new Basket(List.of(1)), new Basket(List.of(1)), new Basket(List.of())),
        arguments(
            new Typed(Set.of(new Deposit(1))),
            new Typed(Set.of(new Deposit(1))),
            new Typed(Set.of(new Refund(1)))),
        arguments(List.of(new Order()), List.of(new Order()), List.of(new RushOrder())),
        arguments(new Money(1), new Money(1), new Money(2)),
        arguments(order(o -> o.hidden = 1), order(o -> o.hidden = 1), order(o -> o.hidden = 2)),
        arguments(new Deposit(1), new Deposit(1), new Refund(1)),
        arguments(new Order(), order(o -> o.secret = "s"), new RushOrder()));
  }

  @ParameterizedTest
  @MethodSource
  void compares(Object first, Object same, Object other) {
    service.order(key, first);
    service.order(key, same);
    assertThatThrownBy(() -> service.order(key, other)).isInstanceOf(ClaimRejectedException.class);
  }

  @Test
  void streamsAreNotConsumed() {
    var items = List.of(1).iterator();
    var stream = Stream.of(1);
    Iterable<Integer> once = () -> items;
    for (Object request :
        List.of(items, stream, once, new Batch(items), Map.of("a", Optional.of(stream)))) {
      assertThatThrownBy(() -> service.order(key, request)).hasMessageContaining("consume");
    }
    body = () -> order(o -> o.extra = items);
    assertThatThrownBy(() -> service.order(key, 1)).isInstanceOf(NotStoredException.class);
    assertThat(items).hasNext();
    assertThat(stream).hasSize(1);
  }

  @Test
  void payloadIgnoresAssignedId() {
    var order = order(o -> o.extra = 1);
    service.save(key, order);
    service.save(key, order);
    order.extra = 2;
    assertThatThrownBy(() -> service.save(key, order)).isInstanceOf(ClaimRejectedException.class);
  }

  @Test
  void releasedFormatReplays() throws IOException {
    var order = order(o -> o.days = Set.of(DayOfWeek.values()));
    var json = new ObjectMapper().findAndRegisterModules();
    var options =
        Shop.takeOver(key).operation("order").json(json.writeValueAsBytes(List.of(key, order)));
    context
        .getBean(Claimlock.class)
        .idempotent(
            options,
            Codec.TEXT,
            claim ->
                json.writeValueAsString(
                    order(o -> {
                      o.id = (long) runs.incrementAndGet();
                      o.extra = PRICE;
                    })));
    assertThat(service.order(key, order)).extracting("id", "extra").containsExactly(1L, PRICE);
    service.save(key, order);
  }

  @Test
  void refusalsFreeTheKey() {
    assertThatThrownBy(() -> service.pay(key, 0)).isInstanceOf(ConstraintViolationException.class);
    try (var _ = context.getBean(Claimlock.class).lock(LockOptions.resource(key))) {
      assertThatThrownBy(() -> service.pay(key, 1)).isInstanceOf(LockHeldException.class);
    }
    isDatabaseDown = true;
    assertThatThrownBy(() -> service.pay(key, 1)).hasMessage("no connection");
    isDatabaseDown = false;
    signIn("a", "read");
    assertThatThrownBy(() -> service.pay(key, 1)).isInstanceOf(AccessDeniedException.class);
    signIn("a", "pay");
    service.pay(key, 1);
  }

  @Test
  void nestedRefusalIsUncertain() {
    body =
        () -> {
          service.pay(key, 0);
          return null;
        };
    assertThatThrownBy(() -> service.order(key, 1))
        .isInstanceOf(ConstraintViolationException.class);
    assertThatThrownBy(() -> service.order(key, 1)).hasMessageContaining("unknown");
  }

  @Test
  void replayChecksTheCaller() {
    service.pay(key, 1);
    service.pay(key, 1);
    signIn("a", "read");
    assertThatThrownBy(() -> service.pay(key, 1)).isInstanceOf(AccessDeniedException.class);
    signIn("b", "pay");
    assertThatThrownBy(() -> service.pay(key, 1)).isInstanceOf(ClaimRejectedException.class);
  }

  @Test
  void issuersShareOtherScopes() {
    service.order(key, 1);
    signIn("b", "pay");
    service.order(key, 1);
  }

  @Test
  void listenerRunsAfterCommit() {
    var transaction = new TransactionTemplate(context.getBean(Shop.Transactions.class));
    transaction.executeWithoutResult(status -> context.publishEvent(key));
    transaction.executeWithoutResult(status -> context.publishEvent(key));
  }
}
