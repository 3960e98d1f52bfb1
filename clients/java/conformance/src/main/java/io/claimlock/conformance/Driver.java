package io.claimlock.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.collect.Maps;
import com.google.common.util.concurrent.Uninterruptibles;
import com.google.gson.Gson;
import com.google.gson.JsonNull;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.Message;
import io.claimlock.CallException;
import io.claimlock.Claim;
import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.DistributedLock;
import io.claimlock.LeadOptions;
import io.claimlock.Leader;
import io.claimlock.Lease;
import io.claimlock.LeaseLostException;
import io.claimlock.LockGroup;
import io.claimlock.LockHeldException;
import io.claimlock.NoEffectException;
import io.claimlock.NotStoredException;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.StoredResponse;
import io.grpc.MethodDescriptor;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;

/**
 * The driver of the calls suite. Each command runs on its own thread, and is cancelled by an
 * interrupt.
 */
public final class Driver {
  private static final class WorkFailed extends RuntimeException {}

  private final Gson gson = new Gson().newBuilder().serializeNulls().create();
  private final PrintStream out = new PrintStream(System.out, true, UTF_8);
  private final Claimlock client = connect();
  private final Map<Long, Thread> commands = new ConcurrentHashMap<>();
  private final Map<String, Lease> leases = new ConcurrentHashMap<>();
  private final Map<String, BlockingQueue<Command>> endings = new ConcurrentHashMap<>();
  private final Map<String, LockGroup> groups = new ConcurrentHashMap<>();
  private final Map<String, Boolean> lingering = new ConcurrentHashMap<>();
  private volatile boolean isClosing;

  public static void main(String[] args) throws IOException {
    var driver = new Driver();
    var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line = in.readLine(); line != null; line = in.readLine()) {
      driver.start(JsonParser.parseString(line).getAsJsonObject());
    }
    driver.close();
  }

  private static Claimlock connect() {
    try {
      return new Claimlock();
    } catch (IllegalArgumentException e) {
      System.err.println(e.getMessage());
      System.exit(2);
      throw e;
    }
  }

  private void close() {
    isClosing = true;
    client.close();
  }

  private void start(JsonObject json) {
    long id = json.get("id").getAsLong();
    var command = new Command(json);
    var thread = new Thread(() -> respond(id, command));
    thread.setDaemon(true);
    commands.put(id, thread);
    thread.start();
  }

  private void respond(long id, Command command) {
    Map<String, Object> response;
    try {
      response = Map.of("id", id, "ok", run(command));
    } catch (Exception e) {
      response = Map.of("id", id, "error", error(e));
    }
    out.println(gson.toJson(response));
    if (command.text("do").equals("close")) {
      System.exit(0);
    }
  }

  private Object run(Command command) throws IOException, InterruptedException, ExecutionException {
    try {
      return dispatch(command);
    } catch (LeaseLostException e) {
      if (command.text("do").equals("withLock")) {
        throw e;
      }
      return Map.of("outcome", "lost", "reason", e.reason());
    }
  }

  private Object dispatch(Command command)
      throws IOException, InterruptedException, ExecutionException {
    LockGroup group = groups.get(command.text("of"));
    switch (command.text("do")) {
      case "begin" -> {
        return outcome(command, client.claim(command.claimOptions()));
      }
      case "complete" -> {
        claim(command)
            .complete(
                command.response(),
                command.duration("retentionMs"),
                command.duration("responseRetentionMs"));
        return Map.of("outcome", "completed");
      }
      case "abandon" -> {
        claim(command).abandon(command.effect(), command.text("reason"));
        return Map.of("outcome", "abandoned");
      }
      case "checkpoint" -> {
        claim(command).saveCheckpoint(command.bytes("data"));
        return Map.of("outcome", "saved");
      }
      case "downstreamKey" -> {
        return Map.of("key", claim(command).downstreamKey(command.text("name")));
      }
      case "idempotent" -> {
        return idempotent(command);
      }
      case "replayValue" -> {
        var result = client.idempotent(command.claimOptions(), Codec.TEXT, claim -> "null");
        return Map.of("value", JsonParser.parseString(result.value()));
      }
      case "tryLock", "lock", "adopt" -> {
        return lock(command);
      }
      case "lockAll" -> {
        return lockAll(command);
      }
      case "lead" -> {
        var options = LeadOptions.of(command.lockOptions()).onError(e -> report(command, e));
        options = command.has("graceMs") ? options.grace(command.duration("graceMs")) : options;
        return client.lead(options, lock -> term(command, Long.toString(lock.fencingToken())));
      }
      case "leader" -> {
        return Map.of("leader", toJson(client.leader(command.text("resource"))));
      }
      case "observe" -> {
        var states = client.observe(command.text("resource"), e -> report(command, e));
        states.forEach(leader -> emit(command, "leader", "leader", toJson(leader)));
      }
      case "release" -> {
        if (group != null) {
          group.close();
          return Map.of("outcome", "released");
        }
        long freeIn = ((DistributedLock) lease(command)).release().toMillis();
        return Map.of("outcome", "released", "freeInMs", freeIn);
      }
      case "renew" -> {
        if (group != null) {
          group.renew(command.duration("leaseMs"));
          return Map.of("outcome", "renewed");
        }
        var left = ((DistributedLock) lease(command)).renew(command.duration("leaseMs"));
        return Map.of("outcome", "renewed", "leaseLeftMs", left.toMillis());
      }
      case "handOver" -> {
        return Map.of("ticket", ((DistributedLock) lease(command)).handOver());
      }
      case "withLock" -> {
        client.withLock(command.lockOptions(), lock -> work(command, lock));
        return Map.of("outcome", "done");
      }
      case "call" -> {
        return call(command);
      }
      case "lost" -> {
        long started = System.nanoTime();
        var loss = group != null ? group.whenLost() : lease(command).whenLost();
        var reason = loss.toCompletableFuture().get().reason();
        return Map.of("reason", reason, "afterMs", (System.nanoTime() - started) / 1_000_000);
      }
      case "finish", "fail" -> endings.get(command.text("of")).add(command);
      case "linger" -> lingering.put(command.text("of"), true);
      case "cancel" -> commands.get(Long.valueOf(command.text("call"))).interrupt();
      case "close" -> close();
      default -> throw new UnsupportedOperationException(command.text("do"));
    }
    return Map.of();
  }

  private Object idempotent(Command command) throws InterruptedException {
    try {
      var result =
          client.idempotent(command.claimOptions(), Codec.RESPONSE, claim -> work(command, claim));
      var done = replay(result.value());
      done.putAll(Map.of("outcome", "done", "replayed", result.replayed()));
      return done;
    } catch (ClaimRejectedException e) {
      return outcome(command, e.result());
    } catch (NotStoredException e) {
      if (e.getCause() instanceof LeaseLostException loss) {
        return Map.of("outcome", "lost_after_work", "reason", loss.reason());
      }
      throw e;
    }
  }

  private StoredResponse work(Command command, Lease lease) throws InterruptedException {
    var ending = new LinkedBlockingQueue<Command>();
    endings.put(command.text("as"), ending);
    var event = grant(command, lease);
    event.putAll(Map.of("event", "working", "of", command.text("as")));
    out.println(gson.toJson(event));
    var worker = Thread.currentThread();
    lease
        .whenLost()
        .thenRun(() -> {
          if (isClosing) {
            worker.interrupt();
          }
        });
    Command end = ending.take();
    if (end.text("do").equals("fail")) {
      throw end.text("effect").equals("NONE") ? new NoEffectException("failed") : new WorkFailed();
    }
    return end.response();
  }

  private Object term(Command command, String token) {
    var ending = new LinkedBlockingQueue<Command>();
    endings.put(command.text("as"), ending);
    emit(command, "working", "fencingToken", token);
    try {
      if (ending.take().text("do").equals("fail")) {
        throw new WorkFailed();
      }
    } catch (InterruptedException e) {
      emit(command, "cancelled", "fencingToken", token);
      if (lingering.remove(command.text("as"), true)) {
        var _ = Uninterruptibles.takeUninterruptibly(ending);
      }
    }
    return Map.of("outcome", "done");
  }

  private void emit(Command command, String event, String field, Object value) {
    out.println(gson.toJson(Map.of("event", event, "of", command.text("as"), field, value)));
  }

  private void report(Command command, Throwable e) {
    emit(command, "error", "kind", error(e).get("kind"));
  }

  private static Object toJson(Optional<Leader> leader) {
    return leader
        .<Object>map(l -> Map.of("holder", l.holder(), "fencingToken", "" + l.fencingToken()))
        .orElse(JsonNull.INSTANCE);
  }

  private Object lockAll(Command command) {
    var resources = command.json().getAsJsonArray("resources").asList();
    var wait = command.has("waitMs") ? command.duration("waitMs") : Duration.ZERO;
    try {
      var group = client.lockAll(resources.stream().map(command::memberOptions).toList(), wait);
      groups.put(command.text("as"), group);
      var tokens = Maps.transformValues(group.fencingTokens(), String::valueOf);
      return Map.of("outcome", "acquired", "fencingTokens", tokens);
    } catch (LockHeldException e) {
      return Map.of("outcome", "held", "resource", e.resource());
    }
  }

  private Object lock(Command command) {
    try {
      boolean adopts = command.text("do").equals("adopt");
      var lock =
          adopts
              ? client.adoptLock(command.text("ticket"), command.adoptOptions())
              : client.lock(command.lockOptions());
      var acquired = grant(command, lock);
      acquired.put("outcome", "acquired");
      return acquired;
    } catch (LockHeldException e) {
      var holders = e.holders().stream().map(Command::toJson).toList();
      return Map.of(
          "outcome", "held", "holders", holders, "retryAfterMs", e.retryAfter().toMillis());
    }
  }

  @SuppressWarnings("unchecked")
  private Object call(Command command) throws IOException {
    for (var method : CoordinationServiceGrpc.getServiceDescriptor().getMethods()) {
      if (command.text("method").equals(method.getBareMethodName())) {
        var marshaller =
            (MethodDescriptor.PrototypeMarshaller<Message>) method.getRequestMarshaller();
        Message request = command.request(marshaller.getMessagePrototype());
        var typed = (MethodDescriptor<Message, Message>) method;
        return Command.toJson(client.call(typed, request, command.duration("timeoutMs")));
      }
    }
    throw new IllegalArgumentException("unknown method");
  }

  private Object outcome(Command command, ClaimResult result) {
    return switch (result) {
      case Claim claim -> {
        var claimed = grant(command, claim);
        claimed.put("outcome", "claimed");
        yield claimed;
      }
      case ClaimResult.Replay replay -> replay(replay.response().orElse(null));
      case ClaimResult.InFlight inFlight ->
          Map.of(
              "outcome", "in_flight",
              "retryAfterMs", inFlight.retryAfter().toMillis(),
              "leaseLeftMs", inFlight.leaseLeft().toMillis());
      case ClaimResult.Mismatch mismatch ->
          Map.of("outcome", "mismatch", "operation", mismatch.operation());
      case ClaimResult.Uncertain _ -> Map.of("outcome", "uncertain");
    };
  }

  private static Map<String, Object> replay(StoredResponse response) {
    Map<String, Object> fields = new HashMap<>(Map.of("outcome", "replay"));
    if (response != null) {
      fields.put("response", Command.fromResponse(response));
    }
    return fields;
  }

  /** Registers a lease under the command's name, and describes it. */
  private Map<String, Object> grant(Command command, Lease lease) {
    leases.put(command.text("as"), lease);
    Map<String, Object> fields = new HashMap<>();
    fields.put("token", lease.token());
    fields.put("fencingToken", Long.toString(lease.fencingToken()));
    if (lease instanceof Claim claim) {
      fields.put("attempt", claim.attempt());
      fields.put("takenOver", claim.takenOver());
      fields.put("alreadyHeld", claim.alreadyHeld());
      fields.put("checkpoint", Command.base64(claim.checkpoint()));
    }
    return fields;
  }

  private Lease lease(Command command) {
    Lease lease = leases.get(command.text("of"));
    if (lease == null) {
      throw new IllegalArgumentException("unknown name " + command.text("of"));
    }
    return lease;
  }

  private Claim claim(Command command) {
    return (Claim) lease(command);
  }

  private static Map<String, Object> error(Throwable e) {
    Map<String, Object> error = new HashMap<>(Map.of("reason", "", "message", e.toString()));
    if (e instanceof CallException failure) {
      error.put("kind", failure.kind() == CallException.Kind.INTERNAL ? "DEFECT" : failure.kind());
      error.put("reason", failure.reason());
      failure.retryAfter().ifPresent(delay -> error.put("retryAfterMs", delay.toMillis()));
      return error;
    }
    Map<Class<?>, String> kinds =
        Map.of(
            InterruptedException.class, "CANCELLED",
            WorkFailed.class, "WORK",
            NoEffectException.class, "WORK",
            NotStoredException.class, "NOT_STORED",
            LockHeldException.class, "HELD",
            LeaseLostException.class, "LOST",
            UnsupportedOperationException.class, "UNSUPPORTED");
    error.put("kind", kinds.getOrDefault(e.getClass(), "INVALID"));
    return error;
  }
}
