package io.claimlock.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.base.CaseFormat;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.ByteString;
import io.claimlock.Claim;
import io.claimlock.NoEffectException;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyListener.Event;
import io.claimlock.v1.Header;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BiConsumer;
import java.util.stream.Stream;
import java.util.zip.GZIPOutputStream;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.CrossOrigin;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RequestMethod;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;

/** The routes of the order service. */
@RestController
class OrderController {
  private final AtomicInteger lastOrder = new AtomicInteger();
  private final AtomicInteger reads = new AtomicInteger();
  private final Map<String, Integer> runs = new ConcurrentHashMap<>();
  private final Map<Event, Integer> events = new ConcurrentHashMap<>();
  private final Map<String, CompletableFuture<Void>> gates = new ConcurrentHashMap<>();
  private final Map<String, CompletableFuture<Void>> flags = new ConcurrentHashMap<>();
  private final Map<Integer, StoredResponse> orders = new ConcurrentHashMap<>();

  @RequestMapping(
      path = {"/orders", "/orders/{route}"},
      method = {RequestMethod.POST, RequestMethod.PATCH, RequestMethod.PUT, RequestMethod.DELETE})
  void create(HttpServletRequest request, HttpServletResponse response) throws IOException {
    Claim claim = IdempotencyFilter.claim(request).orElse(null);
    String header = Objects.toString(request.getHeader("Idempotency-Key"), "");
    runs.merge(claim == null ? header.replace("\"", "") : claim.key(), 1, Integer::sum);
    JsonObject order = readOrder(request);
    Map<String, String> steps = readSteps(request);
    if (steps.containsKey("gate")) {
      gate(steps.get("gate")).join();
    }
    if (steps.containsKey("until-lost")) {
      claim.whenLost().toCompletableFuture().join();
    }
    if (steps.containsKey("checkpoint")) {
      claim.saveCheckpoint(new byte[] {1});
    }
    if (steps.containsKey("refuse")) {
      response.setStatus(Integer.parseInt(steps.get("refuse")));
      if (response.getStatus() / 100 == 3) {
        response.setHeader("Location", "/receipt");
      }
      return;
    }
    if (steps.containsKey("throw")) {
      throw new IllegalStateException("failed");
    }
    if (steps.containsKey("throw-no-effect")) {
      throw new NoEffectException("failed");
    }
    int number = lastOrder.incrementAndGet();
    order.addProperty("order", number);
    addHeaders(response::addHeader, steps, number, claim);
    List<byte[]> writes = body(response, steps, order, number);
    if (request.getRequestURI().endsWith("/reference")) {
      remember(number, response, writes);
    }
    for (byte[] bytes : writes) {
      response.getOutputStream().write(bytes);
      response.flushBuffer();
    }
    if (steps.containsKey("background")) {
      flags.put(steps.get("background"), gate(steps.get("background")).thenRunAsync(() -> {}));
    }
  }

  @PostMapping("/orders/cors")
  @CrossOrigin({"https://a.example", "https://b.example"})
  void cors(HttpServletRequest request, HttpServletResponse response) throws IOException {
    create(request, response);
  }

  /** Supports only the steps gate and status, because the others need the servlet response. */
  @PostMapping("/orders/timed")
  Callable<ResponseEntity<String>> timed(HttpServletRequest request) throws IOException {
    Claim claim = IdempotencyFilter.requireClaim(request);
    JsonObject order = readOrder(request);
    Map<String, String> steps = readSteps(request);
    return () -> {
      runs.merge(claim.key(), 1, Integer::sum);
      if (steps.containsKey("gate")) {
        gate(steps.get("gate")).join();
      }
      int number = lastOrder.incrementAndGet();
      order.addProperty("order", number);
      var response = ResponseEntity.status(Integer.parseInt(steps.getOrDefault("status", "201")));
      addHeaders(response::header, steps, number, claim);
      return response.header("Content-Type", "application/json").body(order.toString());
    };
  }

  private static Map<String, String> readSteps(HttpServletRequest request) {
    Map<String, String> steps = new HashMap<>();
    for (String step : Objects.toString(request.getHeader("X-Do"), "").split(";", -1)) {
      String[] pair = step.split("=", 2);
      steps.put(pair[0], pair[pair.length - 1]);
    }
    return steps;
  }

  private static JsonObject readOrder(HttpServletRequest request) throws IOException {
    byte[] body = request.getInputStream().readAllBytes();
    String type = Objects.toString(request.getContentType(), "");
    var order = new JsonObject();
    order.addProperty("order", 0);
    if (body.length > 0 && type.matches("(?i)(application/|[^;]*\\+)json\\s*(;.*)?")) {
      JsonObject sent = JsonParser.parseString(new String(body, UTF_8)).getAsJsonObject();
      order.add("item", sent.get("item"));
      order.add("amount", sent.get("amount"));
    } else {
      order.add("item", null);
      order.addProperty("amount", body.length);
    }
    order.addProperty("by", Orders.user(request).toString());
    return order;
  }

  private static void addHeaders(
      BiConsumer<String, String> header, Map<String, String> steps, int number, Claim claim) {
    header.accept("X-Order", Integer.toString(number));
    header.accept("Set-Cookie", "session=" + number + "; Path=/");
    if (claim != null) {
      header.accept("X-Attempt", Long.toString(claim.attempt()));
      header.accept("X-Taken-Over", Boolean.toString(claim.takenOver()));
      header.accept("X-Downstream", claim.downstreamKey("payment"));
    }
    if (steps.containsKey("credential")) {
      header.accept("Authorization", "Bearer secret-" + number);
    }
    if (steps.containsKey("hop")) {
      header.accept("Connection", "X-Hop");
      header.accept("X-Hop", "1");
      header.accept("Keep-Alive", "timeout=7");
      header.accept("Proxy-Authenticate", "Basic");
    }
    if (steps.containsKey("twice")) {
      header.accept("Link", "</orders/" + number + ">; rel=\"self\"");
      header.accept("Link", "</orders>; rel=\"collection\"");
    }
  }

  /** Sets the status and the headers that describe the body, and returns its writes. */
  private static List<byte[]> body(
      HttpServletResponse response, Map<String, String> steps, JsonElement order, int number)
      throws IOException {
    int status = Integer.parseInt(steps.getOrDefault("status", "201"));
    response.setStatus(steps.containsKey("empty") ? 204 : status);
    if (steps.containsKey("empty")) {
      return List.of();
    }
    if (steps.containsKey("binary") || steps.containsKey("big")) {
      response.setContentType("application/octet-stream");
      boolean isBig = steps.containsKey("big");
      return pattern(isBig ? Integer.parseInt(steps.get("big")) : 256, isBig ? 251 : 256);
    }
    if (steps.containsKey("stream")) {
      response.setContentType("text/plain");
      return Stream.of("one of %d,", "two of %d,", "three of %d")
          .map(text -> text.formatted(number).getBytes(UTF_8))
          .toList();
    }
    if (steps.containsKey("status")) {
      response.setContentType("application/problem+json");
      String problem =
          "{\"type\":\"about:blank\",\"status\":" + status + ",\"order\":" + number + "}";
      return List.of(problem.getBytes(UTF_8));
    }
    response.setContentType("application/json");
    response.setHeader("Location", "/orders/" + number);
    response.setHeader("Cache-Control", "no-store");
    byte[] json = order.toString().getBytes(UTF_8);
    if (!steps.containsKey("gzip")) {
      return List.of(json);
    }
    response.setHeader("Content-Encoding", "gzip");
    response.setHeader("Vary", "Accept-Encoding");
    var compressed = new ByteArrayOutputStream();
    try (var gzip = new GZIPOutputStream(compressed)) {
      gzip.write(json);
    }
    return List.of(compressed.toByteArray());
  }

  private static List<byte[]> pattern(int size, int modulus) {
    List<byte[]> writes = new ArrayList<>();
    for (int offset = 0; offset < size; offset += 65536) {
      byte[] bytes = new byte[Math.min(65536, size - offset)];
      for (int i = 0; i < bytes.length; i++) {
        bytes[i] = (byte) ((offset + i) % modulus);
      }
      writes.add(bytes);
    }
    return writes;
  }

  private void remember(int number, HttpServletResponse response, List<byte[]> writes) {
    var stored =
        StoredResponse.newBuilder()
            .setStatus(response.getStatus())
            .setBody(ByteString.copyFrom(writes.stream().map(ByteString::copyFrom).toList()));
    for (String name : List.of("Content-Type", "X-Order", "Location", "Cache-Control")) {
      String value =
          name.equals("Content-Type") ? response.getContentType() : response.getHeader(name);
      if (value != null) {
        stored.addHeaders(
            Header.newBuilder().setName(name).setValue(ByteString.copyFromUtf8(value)));
      }
    }
    orders.put(number, stored.build());
  }

  String storeAs(StoredResponse response) {
    Header order =
        response.getHeadersList().stream()
            .filter(header -> header.getName().equals("X-Order"))
            .findFirst()
            .orElseThrow();
    return "{\"order\":" + order.getValue().toStringUtf8() + "}";
  }

  StoredResponse restore(String reference) {
    return orders.get(JsonParser.parseString(reference).getAsJsonObject().get("order").getAsInt());
  }

  void count(Event event, HttpServletRequest request) {
    events.merge(event, 1, Integer::sum);
  }

  @GetMapping("/orders/{number}")
  ResponseEntity<Map<String, Integer>> read(@PathVariable int number) {
    int count = reads.incrementAndGet();
    return ResponseEntity.ok()
        .header("X-Reads", Integer.toString(count))
        .body(Map.of("order", number, "reads", count));
  }

  @GetMapping("/live")
  @ResponseStatus(HttpStatus.NO_CONTENT)
  void live() {}

  @GetMapping("/runs")
  Map<String, Integer> runs() {
    return runs;
  }

  @GetMapping("/hooks")
  Map<String, Integer> hooks() {
    Map<String, Integer> hooks = new HashMap<>();
    for (Event event : Event.values()) {
      String name = CaseFormat.UPPER_UNDERSCORE.to(CaseFormat.LOWER_CAMEL, event.name());
      hooks.put(name, events.getOrDefault(event, 0));
    }
    return hooks;
  }

  @PostMapping("/gates/{name}")
  @ResponseStatus(HttpStatus.NO_CONTENT)
  void open(@PathVariable String name) {
    gate(name).complete(null);
  }

  @GetMapping("/flags/{name}")
  ResponseEntity<Void> flag(@PathVariable String name) {
    boolean isSet =
        name.equals("sees-handler") || (flags.containsKey(name) && flags.get(name).isDone());
    return ResponseEntity.status(isSet ? 200 : 404).build();
  }

  private CompletableFuture<Void> gate(String name) {
    return gates.computeIfAbsent(name, _ -> new CompletableFuture<>());
  }
}
