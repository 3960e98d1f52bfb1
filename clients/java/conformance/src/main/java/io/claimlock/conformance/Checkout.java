package io.claimlock.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Claim;
import io.claimlock.Claim.StepFunction;
import io.claimlock.Claimlock;
import io.claimlock.LockOptions;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.Resendable;
import io.claimlock.Resumable;
import io.claimlock.Resumer;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import io.claimlock.StepTracing;
import io.claimlock.Steps;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import io.opentelemetry.exporter.otlp.http.trace.OtlpHttpSpanExporter;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.net.URLEncoder;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.catalina.startup.Tomcat;
import org.apache.tomcat.util.modeler.Registry;
import org.springframework.boot.logging.LogLevel;
import org.springframework.boot.logging.LoggingSystem;
import org.springframework.util.StringUtils;

/**
 * The checkout service of tests/system/effects. It restarts often, so it has no application
 * context.
 */
public final class Checkout extends HttpServlet {
  private static final Duration LEASE = Duration.ofSeconds(2);
  private static final StepCodec<JsonElement> JSON =
      StepCodec.json(JsonElement::toString, JsonParser::parseString);
  private static final Claimlock client = new Claimlock();
  private static final HikariDataSource database = new HikariDataSource();
  private static final ExecutorService threads = Executors.newCachedThreadPool();
  private static final Resumable<JsonElement, JsonElement> checkout =
      Resumable.of(
              "checkout",
              JSON,
              JSON,
              (steps, input) ->
                  runSteps(steps, input.getAsJsonObject().get("steps").getAsString(), -1))
          .delay(
              Duration.ofMillis(
                  Long.parseLong(System.getenv().getOrDefault("RESUME_DELAY_MS", "2000"))));
  private static final Resumer resumer = Resumer.of(pool(), List.of(checkout));

  public static void main(String[] args) throws Exception {
    // Logback would write to stdout.
    PrintStream stdout = System.out;
    System.setOut(System.err);
    LoggingSystem logging = LoggingSystem.get(Checkout.class.getClassLoader());
    logging.setLogLevel(null, LogLevel.OFF);
    String collector = System.getenv("OTEL_EXPORTER_OTLP_ENDPOINT");
    if (collector != null) {
      exportSpans(collector);
    }
    var url = URI.create(System.getenv("DATABASE_URL"));
    database.setJdbcUrl("jdbc:" + url.toString().replace(url.getRawUserInfo() + "@", ""));
    database.setUsername(url.getUserInfo());
    database.setMaximumPoolSize(Integer.parseInt(System.getenv().getOrDefault("POOL_SIZE", "20")));
    database.setMinimumIdle(0);
    database.setConnectionTimeout(5000);
    var options =
        new IdempotencyOptions(OnLeaseOver.TAKE_OVER)
            .scope(Orders::user)
            .claim(claim -> claim.lease(LEASE))
            .onError((error, request) -> {
              if (error instanceof CallPendingException pending) {
                send("hook", IdempotencyFilter.requireClaim(request), pending.reference());
              }
            });

    Registry.disableRegistry();
    var tomcat = new Tomcat();
    // A killed process would leave a temporary directory behind.
    var jar = Path.of(Checkout.class.getProtectionDomain().getCodeSource().getLocation().toURI());
    tomcat.setBaseDir(jar.resolveSibling("tomcat").toString());
    tomcat.setSilent(true);
    tomcat.setPort(0);
    tomcat.getConnector().setProperty("address", "127.0.0.1");
    tomcat
        .addContext("", null)
        .addServletContainerInitializer(
            (classes, context) -> {
              context
                  .addServlet("checkout", new Checkout())
                  .addMapping("/checkout", "/resume", "/stop");
              context
                  .addFilter(
                      "idempotency", IdempotencyFilter.registration(client, options).getFilter())
                  .addMappingForUrlPatterns(null, true, "/checkout");
            },
            null);
    tomcat.start();
    String stopTimeout = System.getenv("STOP_TIMEOUT_MS");
    if (stopTimeout != null) {
      logging.setLogLevel("io.claimlock", LogLevel.WARN);
      resumer.stopTimeout(Duration.ofMillis(Long.parseLong(stopTimeout))).start();
    }
    stdout.println("listening on http://127.0.0.1:" + tomcat.getConnector().getLocalPort());
    tomcat.getServer().await();
  }

  @Override
  protected void doPost(HttpServletRequest request, HttpServletResponse response)
      throws IOException, ServletException {
    if (request.getServletPath().equals("/resume")) {
      resume(response);
      return;
    }
    if (request.getServletPath().equals("/stop")) {
      resumer.close();
      return;
    }
    Claim claim = IdempotencyFilter.requireClaim(request);
    String actions = request.getHeader("X-Steps");
    int rerunAfter = request.getIntHeader("X-Rerun-After");
    int runs = request.getIntHeader("X-Runs");
    Callable<JsonElement> work =
        () -> runs < 0 ? runSteps(claim, actions, rerunAfter) : run(claim, actions, runs);
    if (request.getHeader("X-Cancel") != null) {
      Future<?> running = threads.submit(work);
      send("cancel", claim, "");
      running.cancel(true);
      response.setStatus(503);
      return;
    }
    JsonElement body;
    try {
      body = work.call();
      int status = request.getIntHeader("X-Status");
      response.setStatus(status < 0 ? 201 : status);
    } catch (Exception e) {
      if (request.getHeader("X-Catch") == null) {
        throw new ServletException(e);
      }
      body = new JsonPrimitive(e.toString());
      response.setStatus(402);
    }
    response.setContentType("application/json");
    response.getOutputStream().write(body.toString().getBytes(UTF_8));
  }

  private static void exportSpans(String collector) {
    var exporter = OtlpHttpSpanExporter.builder().setEndpoint(collector + "/v1/traces").build();
    var provider =
        SdkTracerProvider.builder().addSpanProcessor(SimpleSpanProcessor.create(exporter));
    StepTracing.enable(OpenTelemetrySdk.builder().setTracerProvider(provider.build()).build());
  }

  private static void resume(HttpServletResponse response) throws IOException, ServletException {
    try {
      Resumable.Counts counts = checkout.resume(pool());
      response.setContentType("application/json");
      response
          .getWriter()
          .print(
              "{\"finished\": %d, \"failed\": %d}".formatted(counts.finished(), counts.failed()));
    } catch (SQLException e) {
      throw new ServletException(e);
    }
  }

  private static JsonElement run(Claim claim, String actions, int runs) throws Exception {
    var input = new JsonObject();
    input.addProperty("steps", actions);
    for (int i = 1; i < runs; i++) {
      ignore(() -> checkout.run(claim, pool(), input));
    }
    return checkout.run(claim, pool(), input);
  }

  private static JsonElement ignore(Callable<JsonElement> work) {
    try {
      return work.call();
    } catch (Exception e) {
      return null;
    }
  }

  private static JsonArray runSteps(Steps steps, String actions, int rerunAfter)
      throws SQLException {
    var results = new JsonArray();
    var held = new ArrayList<Connection>();
    try {
      for (String action : StringUtils.tokenizeToStringArray(actions, ",")) {
        String[] parts = action.split(":", 2);
        String name = parts[1];
        switch (parts[0]) {
          case "send" -> send(name, steps, "");
          case "reference" -> results.add(((Claim) steps).reference(name));
          case "call" -> results.add(call(steps, name, "charge", "find", rerunAfter));
          case "mail" -> results.add(call(steps, name, "mail", "inbox", rerunAfter));
          case "once" -> results.add(transaction(tx -> once(steps, name, tx)));
          case "undo" -> results.add(transaction(tx -> undo(steps, name, tx)));
          case "ignore" ->
              Optional.ofNullable(ignore(() -> runSteps(steps, name, rerunAfter)))
                  .ifPresent(result -> results.addAll(result.getAsJsonArray()));
          case "insert" -> results.add(transaction(tx -> insert(steps, tx)));
          case "hold" -> held.add(database.getConnection());
          case "fence" -> results.add(fence(steps, name));
          default -> throw new IllegalArgumentException("unknown action " + action);
        }
      }
    } finally {
      for (Connection connection : held) {
        connection.close();
      }
    }
    return results;
  }

  private static CallPool pool() {
    String timeout = System.getenv("STARVATION_TIMEOUT_MS");
    CallPool pool = CallPool.of(database);
    return timeout == null
        ? pool
        : pool.starvationTimeout(Duration.ofMillis(Long.parseLong(timeout)));
  }

  private static JsonElement call(
      Steps steps, String name, String run, String recover, int rerunAfter) throws SQLException {
    StepFunction<String, JsonElement, Exception> send =
        reference -> send(run, steps, reference).orElseThrow();
    String window = System.getenv("RESEND_WITHIN_MS");
    return steps.callOnce(
        pool(),
        name,
        JSON,
        window == null ? send : Resendable.within(Duration.ofMillis(Long.parseLong(window)), send),
        reference -> send(recover, steps, reference),
        rerunAfter < 0 ? null : Duration.ofMillis(rerunAfter));
  }

  private static JsonElement once(Steps steps, String name, Connection open) throws SQLException {
    JsonElement result =
        steps.once(
            open,
            name,
            JSON,
            tx -> {
              send("begun", steps, "");
              JsonElement order = insert(steps, tx);
              send("written", steps, "");
              return order;
            });
    send("finished", steps, "");
    return result;
  }

  private static JsonElement undo(Steps steps, String name, Connection open) throws SQLException {
    JsonElement result = once(steps, name, open);
    open.rollback();
    return result;
  }

  private static JsonElement fence(Steps steps, String name) throws SQLException {
    try (var lock = client.lock(LockOptions.resource(name).lease(LEASE))) {
      send("locked", steps, "");
      return transaction(tx -> {
        lock.fence(tx);
        return insert(steps, tx);
      });
    }
  }

  private static JsonElement transaction(
      Claim.StepFunction<Connection, JsonElement, SQLException> work) throws SQLException {
    try (Connection tx = database.getConnection()) {
      tx.setAutoCommit(false);
      JsonElement result = work.apply(tx);
      tx.commit();
      return result;
    }
  }

  private static JsonElement insert(Steps steps, Connection tx) throws SQLException {
    String sql = "INSERT INTO orders (key) VALUES (?) RETURNING id";
    var order = new JsonObject();
    order.addProperty("order", Long.valueOf(SqlExecutor.of(tx).execute(sql, List.of(steps.key()))));
    return order;
  }

  private static Optional<JsonElement> send(String path, Steps steps, String reference) {
    String query = "?key=" + URLEncoder.encode(steps.key(), UTF_8) + "&reference=" + reference;
    var url = URI.create(System.getenv("PROVIDER_URL") + "/" + path + query);
    try {
      var http = (HttpURLConnection) url.toURL().openConnection();
      http.setRequestProperty("Connection", "close");
      http.setDoOutput(true);
      // The JDK silently retries a POST unless it is streamed.
      http.setFixedLengthStreamingMode(0);
      http.getOutputStream().close();
      int status = http.getResponseCode();
      try (var body = status == 200 ? http.getInputStream() : http.getErrorStream()) {
        return switch (status) {
          case 200 -> Optional.of(JsonParser.parseString(new String(body.readAllBytes(), UTF_8)));
          case 404 -> Optional.empty();
          case 412 -> throw new NoEffectException("the provider refused " + path);
          default -> throw new IOException("the provider responded " + status);
        };
      }
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }
}
