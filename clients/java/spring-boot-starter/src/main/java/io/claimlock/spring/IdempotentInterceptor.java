package io.claimlock.spring;

import static io.claimlock.spring.AnnotatedMethod.with;

import com.google.common.collect.Maps;
import com.google.common.hash.Hashing;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.Names;
import io.claimlock.NoEffectException;
import io.claimlock.Work;
import io.claimlock.v1.Header;
import java.util.Arrays;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.factory.BeanFactory;

/** Implements {@link Idempotent}. */
record IdempotentInterceptor(Supplier<Claimlock> client, BeanFactory beans)
    implements MethodInterceptor {
  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    var method = AnnotatedMethod.of(invocation);
    AdviceChain.requireOwnTransaction(invocation, method, this);
    Idempotent idempotent = method.idempotent;
    Object[] arguments = invocation.getArguments();
    String key = method.key.expand(arguments);
    String scope = method.scope.expand(arguments);
    var options =
        ClaimOptions.key(Names.toAscii(key))
            .scope(scope)
            .operation(method.operation(invocation.getMethod()))
            .onLeaseOver(idempotent.onLeaseOver());
    options = with(options, ClaimOptions::lease, idempotent.lease());
    options = with(options, ClaimOptions::maxWait, idempotent.maxWait());
    options = with(options, ClaimOptions::retention, idempotent.retention());

    var payload = Payload.of(method, arguments);
    String issuer = Caller.issuerIfNamedIn(scope + " " + key);
    var codec = new ResultCodec(method, beans);
    var isGranted = new AtomicBoolean();
    Work<Claim, Object, Throwable> work =
        claim -> {
          isGranted.set(true);
          claim.setIssuer(issuer.isEmpty() ? null : digest(issuer));
          return MethodEntry.proceed(invocation, claim);
        };
    try {
      return run(options.json(payload.json), checked(codec, payload, issuer, options), work);
    } catch (ClaimRejectedException e) {
      boolean isMismatch = !isGranted.get() && e.result() instanceof ClaimResult.Mismatch;
      Payload verbatim = isMismatch ? Payload.verbatim(method, arguments) : null;
      if (verbatim == null || Arrays.equals(verbatim.json, payload.json)) {
        throw e;
      }
      return run(options.json(verbatim.json), checked(codec, verbatim, issuer, options), work);
    }
  }

  private Object run(ClaimOptions options, Codec<Object> codec, Work<Claim, Object, Throwable> work)
      throws Throwable {
    try {
      return client.get().idempotent(options, codec, work).value();
    } catch (MethodEntry.NotEnteredException e) {
      throw e.getCause();
    }
  }

  /** Stores checks with the result, because in the fingerprint they would break pending retries. */
  private Codec<Object> checked(
      ResultCodec codec, Payload payload, String issuer, ClaimOptions options) {
    var checks =
        Map.of(
            "claimlock-arguments",
            payload.hidden.toString(),
            "claimlock-fields",
            payload.assigned.isEmpty() ? "" : payload.assigned.toString(),
            "claimlock-issuer",
            issuer);
    Map<String, String> digests =
        Maps.transformValues(
            Maps.filterValues(checks, value -> !value.isEmpty()), IdempotentInterceptor::digest);
    return new Codec<>(
        result -> {
          var stored = codec.encode(result);
          digests.forEach((name, digest) -> stored.addHeaders(ResultCodec.header(name, digest)));
          return stored.build();
        },
        stored -> {
          for (Header header : stored.getHeadersList()) {
            String digest = digests.get(header.getName());
            if (digest != null && !digest.equals(header.getValue().toStringUtf8())) {
              return mismatch(options);
            }
          }
          return codec.decode(stored);
        });
  }

  private static String digest(String value) {
    return Hashing.sha256().hashUnencodedChars(value).toString();
  }

  /** Has the server report and count a mismatch, by sending a fingerprint that no call has. */
  private Object mismatch(ClaimOptions options) {
    return client
        .get()
        .idempotent(
            options.fingerprint(new byte[1]),
            Codec.RESPONSE,
            claim -> {
              throw new NoEffectException("the key of a different request has just expired; retry");
            });
  }
}
