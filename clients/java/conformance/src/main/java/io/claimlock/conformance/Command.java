package io.claimlock.conformance;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.protobuf.util.JsonFormat;
import io.claimlock.AdoptOptions;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.LockOptions;
import io.claimlock.OnLeaseOver;
import io.claimlock.v1.Header;
import io.claimlock.v1.StoredResponse;
import java.time.Duration;
import java.util.Base64;
import java.util.List;
import java.util.Map;

/** Converts between the driver protocol's JSON and the client's types. */
record Command(JsonObject json) {
  boolean has(String name) {
    return json.has(name) && !json.get(name).isJsonNull();
  }

  String text(String name) {
    return has(name) ? json.get(name).getAsString() : "";
  }

  byte[] bytes(String name) {
    return Base64.getDecoder().decode(text(name));
  }

  Duration duration(String name) {
    return has(name) ? Duration.ofMillis(json.get(name).getAsLong()) : null;
  }

  Claim.Effect effect() {
    return text("keepCheckpoint").equals("true")
        ? Claim.Effect.NONE_SINCE_CHECKPOINT
        : Claim.Effect.valueOf(text("effect"));
  }

  ClaimOptions claimOptions() {
    var options = ClaimOptions.key(text("key"));
    for (String name : json.keySet()) {
      options =
          switch (name) {
            case "scope" -> options.scope(has(name) ? text(name) : null);
            case "operation" -> options.operation(text(name));
            case "json" -> options.json(text(name));
            case "body" -> options.body(bytes(name));
            case "fingerprint" -> options.fingerprint(bytes(name));
            case "token" -> options.token(text(name));
            case "holder" -> options.holder(text(name));
            case "leaseMs" -> options.lease(duration(name));
            case "retentionMs" -> options.retention(duration(name));
            case "waitMs" -> options.maxWait(duration(name));
            case "onLeaseOver" ->
                has(name) ? options.onLeaseOver(OnLeaseOver.valueOf(text(name))) : options;
            default -> options;
          };
    }
    return options;
  }

  LockOptions lockOptions() {
    var options = LockOptions.resource(text("resource"));
    for (String name : json.keySet()) {
      options =
          switch (name) {
            case "token" -> options.token(text(name));
            case "holder" -> options.holder(text(name));
            case "leaseMs" -> options.lease(duration(name));
            case "waitMs" ->
                text("do").equals("tryLock") ? options : options.maxWait(duration(name));
            case "mode" ->
                options.shared(has("maxHolders") ? json.get("maxHolders").getAsInt() : 0);
            case "holdAtLeastMs" -> options.holdAtLeast(duration(name));
            case "lockDelayMs" -> options.lockDelay(duration(name));
            case "endOnClose" -> json.get(name).getAsBoolean() ? options.endOnClose() : options;
            case "standby" -> json.get(name).getAsBoolean() ? options.standby() : options;
            default -> options;
          };
    }
    if (!text("renew").equals("false")) {
      return options;
    }
    if (!has("leaseMs")) {
      throw new IllegalArgumentException("a fixed lease needs leaseMs");
    }
    return options.fixedLease(duration("leaseMs"));
  }

  AdoptOptions adoptOptions() {
    var options = AdoptOptions.defaults().holder(text("holder"));
    options = has("leaseMs") ? options.lease(duration("leaseMs")) : options;
    return text("renew").equals("true") ? options.renew() : options;
  }

  LockOptions memberOptions(JsonElement resource) {
    JsonObject merged = json.deepCopy();
    merged.remove("waitMs");
    merged.asMap().putAll(resource.getAsJsonObject().asMap());
    return new Command(merged).lockOptions();
  }

  StoredResponse response() {
    if (!has("response")) {
      return null;
    }
    JsonObject response = json.getAsJsonObject("response");
    var builder =
        StoredResponse.newBuilder()
            .setStatus(response.get("status").getAsInt())
            .setBody(ByteString.copyFrom(new Command(response).bytes("body")));
    for (JsonElement header : response.getAsJsonArray("headers")) {
      builder.addHeaders(
          Header.newBuilder()
              .setName(header.getAsJsonArray().get(0).getAsString())
              .setValue(ByteString.copyFromUtf8(header.getAsJsonArray().get(1).getAsString())));
    }
    return builder.build();
  }

  Message request(Message prototype) throws InvalidProtocolBufferException {
    Message.Builder builder = prototype.newBuilderForType();
    JsonFormat.parser().merge(json.get("request").toString(), builder);
    return builder.build();
  }

  static Map<String, Object> fromResponse(StoredResponse response) {
    var headers =
        response.getHeadersList().stream()
            .map(header -> List.of(header.getName(), header.getValue().toStringUtf8()))
            .toList();
    String body = base64(response.getBody().toByteArray());
    return Map.of("status", response.getStatus(), "headers", headers, "body", body);
  }

  static JsonElement toJson(Message message) {
    try {
      return JsonParser.parseString(JsonFormat.printer().print(message));
    } catch (InvalidProtocolBufferException e) {
      throw new IllegalArgumentException(e);
    }
  }

  static String base64(byte[] bytes) {
    return Base64.getEncoder().encodeToString(bytes);
  }
}
