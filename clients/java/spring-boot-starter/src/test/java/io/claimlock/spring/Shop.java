package io.claimlock.spring;

import static org.springframework.security.config.Customizer.withDefaults;

import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonProperty;
import io.claimlock.ClaimOptions;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.Filter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.EOFException;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringBootConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.security.access.prepost.PreAuthorize;
import org.springframework.security.authentication.UsernamePasswordAuthenticationToken;
import org.springframework.security.config.annotation.method.configuration.EnableMethodSecurity;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.core.context.SecurityContextHolder;
import org.springframework.security.core.userdetails.User;
import org.springframework.security.core.userdetails.UserDetailsService;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.web.bind.annotation.CrossOrigin;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RequestPart;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.request.async.DeferredResult;
import org.springframework.web.multipart.MultipartFile;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.mvc.method.annotation.StreamingResponseBody;

/** The application under test. */
@SpringBootConfiguration
@EnableAutoConfiguration
@EnableMethodSecurity
@EnableTransactionManagement
@Import({
  Shop.Routes.class,
  Shop.Payments.class,
  Shop.Mail.class,
  Shop.Sms.class,
  Shop.Transactions.class
})
class Shop {
  static final AtomicInteger runs = new AtomicInteger();

  static ClaimOptions takeOver(String key) {
    return ClaimOptions.key(key).onLeaseOver(OnLeaseOver.TAKE_OVER);
  }

  record Charge(String id, BigDecimal amount) {}

  /** Spring converts a type with a public String constructor by calling toString. */
  public record Customer(String name) {}

  record Card(
      @JsonProperty(access = JsonProperty.Access.WRITE_ONLY) String token, @JsonIgnore int trace) {}

  record Receipt(int run, BigDecimal amount, Instant at) {}

  @Bean
  SecurityFilterChain security(HttpSecurity http) throws Exception {
    return http.csrf(csrf -> csrf.disable())
        .httpBasic(withDefaults())
        .authorizeHttpRequests(requests ->
            requests
                .requestMatchers("/orders/public", "/actuator/**", "/error")
                .permitAll()
                .anyRequest()
                .authenticated())
        .build();
  }

  @Bean
  UserDetailsService users() {
    return name -> User.withUsername(name).password("{noop}secret").build();
  }

  /** Sets a header for each request, and can consume a form as the CSRF filter does. */
  @Bean
  FilterRegistrationBean<Filter> earlierFilter() {
    Filter filter =
        (request, response, chain) -> {
          ((HttpServletResponse) response).setHeader("X-Request", UUID.randomUUID().toString());
          String action = ((HttpServletRequest) request).getHeader("X-Earlier");
          if ("parse".equals(action)) {
            request.getParameter("_csrf");
          } else if ("consume".equals(action)) {
            request.getInputStream().readAllBytes();
          } else if ("transaction".equals(action)) {
            var transactions = new Transactions();
            var transaction = transactions.getTransaction(null);
            try {
              chain.doFilter(request, response);
            } finally {
              transactions.rollback(transaction);
            }
            return;
          } else if ("entity".equals(action) || "id".equals(action)) {
            Object user = action.equals("id") ? 7L : new Customer("anna");
            SecurityContextHolder.getContext()
                .setAuthentication(new UsernamePasswordAuthenticationToken(user, "", List.of()));
          }
          chain.doFilter(request, response);
        };
    var registration = new FilterRegistrationBean<>(filter);
    registration.setOrder(0);
    return registration;
  }

  /** Has no order, like a {@code @Component} that checks an API key. */
  @Bean
  Filter unorderedFilter() {
    return (request, response, chain) -> {
      if (((HttpServletRequest) request).getHeader("X-Revoked") == null) {
        chain.doFilter(request, response);
      } else {
        ((HttpServletResponse) response).setStatus(403);
      }
    };
  }

  @RestController
  @RequestMapping("/orders")
  static class Routes {
    @Autowired private Payments payments;

    private static String run(String text) {
      return text + " " + runs.incrementAndGet();
    }

    @CrossOrigin({"https://a.example", "https://b.example"})
    @PostMapping({"/json", "/public"})
    String json(@RequestBody Charge charge) {
      return run(charge.id());
    }

    @RequestMapping("/form")
    String form(@RequestParam List<String> item) {
      return run(item.toString());
    }

    @PostMapping("/upload")
    String upload(@RequestParam MultipartFile scan, @RequestParam String item) throws IOException {
      return run(item + new String(scan.getBytes(), StandardCharsets.UTF_8));
    }

    @PostMapping("/part")
    String part(@RequestPart String scan) {
      return run(scan);
    }

    @PostMapping("/writer")
    void writer(HttpServletResponse response) throws IOException {
      response.setContentType("text/plain");
      response.getWriter().print("discarded");
      response.resetBuffer();
      response.getWriter().print(run("grüße"));
    }

    @PostMapping("/redirect")
    void redirect(HttpServletResponse response) throws IOException {
      response.sendRedirect("/orders/" + runs.incrementAndGet());
    }

    @PostMapping("/declined")
    void declined() {
      throw new ResponseStatusException(HttpStatus.PAYMENT_REQUIRED, run("declined"));
    }

    @PostMapping("/callable")
    Callable<String> callable() {
      return () -> run("callable");
    }

    @PostMapping("/future")
    CompletableFuture<String> future() {
      return CompletableFuture.completedFuture(run("future"));
    }

    @PostMapping("/stream")
    StreamingResponseBody stream() {
      return out -> out.write(run("stream").getBytes(StandardCharsets.UTF_8));
    }

    @PostMapping("/servlet-async")
    void servletAsync(HttpServletRequest request, HttpServletResponse unused) {
      AsyncContext context = request.startAsync();
      context.start(() -> {
        try {
          context.getResponse().getWriter().print(run("servlet"));
        } catch (IOException e) {
          throw new UncheckedIOException(e);
        }
        context.complete();
      });
    }

    @PostMapping("/async-failure")
    Callable<String> asyncFailure() {
      return () -> {
        throw new IllegalStateException(run("failed"));
      };
    }

    @PostMapping("/timeout")
    DeferredResult<String> timeout() {
      runs.incrementAndGet();
      return new DeferredResult<>(1L);
    }

    @PostMapping("/fallback")
    DeferredResult<String> fallback() {
      return new DeferredResult<>(1L, run("pending"));
    }

    @PostMapping("/async-status")
    Callable<ResponseEntity<String>> asyncStatus(@RequestParam int status) {
      return () -> ResponseEntity.status(status).body(run("refused"));
    }

    @PostMapping("/gateway-eof")
    void gatewayEof() {
      throw new UncheckedIOException(new EOFException());
    }

    @PostMapping("/gateway-reset")
    Callable<String> gatewayReset() {
      return () -> {
        throw new IOException("Connection reset by peer");
      };
    }

    @PostMapping("/nested-no-effect")
    void nestedNoEffect() {
      payments.decline(UUID.randomUUID());
    }

    @PostMapping("/no-effect")
    void noEffect() {
      throw new NoEffectException(run("nothing"));
    }

    @ExceptionHandler
    ResponseEntity<String> onNoEffect(NoEffectException e) {
      return ResponseEntity.badRequest().body(e.getMessage());
    }
  }

  static class Payments {
    @Transactional
    @Idempotent(
        key = "charge-#{#charge.id}",
        scope = "#{#merchant}",
        onLeaseOver = OnLeaseOver.MARK_UNCERTAIN)
    public List<Receipt> charge(String merchant, Charge charge) {
      CurrentLease.claim().checkHeld();
      return List.of(new Receipt(runs.incrementAndGet(), charge.amount(), Instant.now()));
    }

    @PreAuthorize("authentication.name == 'anna'")
    @Idempotent(key = "#{#id}", scope = "", onLeaseOver = OnLeaseOver.TAKE_OVER, lease = "10s")
    public void refund(String id) {
      runs.incrementAndGet();
    }

    @Idempotent(key = "#{#id}", scope = "", onLeaseOver = OnLeaseOver.TAKE_OVER)
    public void decline(UUID id) {
      throw new NoEffectException("declined");
    }

    @Transactional
    @Locked("account-#{#id}")
    public long transfer(int id) {
      return CurrentLease.lock().fencingToken();
    }

    @Locked(value = "#{#name}", lease = "50s", renew = false)
    public String export(String name) {
      CurrentLease.lock().renew();
      return CurrentLease.lock().handOver();
    }

    @Scheduled(cron = "-")
    @Locked(value = "report", holdAtLeast = "10m")
    public void report() {
      runs.incrementAndGet();
    }
  }

  abstract static class Sender {
    @Idempotent(key = "#{#id}", scope = "", onLeaseOver = OnLeaseOver.TAKE_OVER)
    public void send(Object id, Object payload) {
      runs.incrementAndGet();
    }
  }

  static class Mail extends Sender {}

  static class Sms extends Sender {}

  /** Lets a test act at the moment of a commit. */
  static class Transactions extends AbstractPlatformTransactionManager {
    static volatile Runnable onCommit = () -> {};

    @Override
    protected Object doGetTransaction() {
      return new Object();
    }

    @Override
    protected void doBegin(Object transaction, TransactionDefinition definition) {}

    @Override
    protected void doCommit(DefaultTransactionStatus status) {
      onCommit.run();
    }

    @Override
    protected void doRollback(DefaultTransactionStatus status) {}
  }
}
