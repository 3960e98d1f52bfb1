package io.claimlock.spring;

import io.claimlock.OnLeaseOver;
import io.claimlock.Settings;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.util.unit.DataSize;

/**
 * The {@code claimlock.*} properties. Spring Boot also binds them from the {@code CLAIMLOCK_*}
 * variables, so the call timeout is text: a plain number means seconds there, not milliseconds.
 */
@ConfigurationProperties("claimlock")
record ClaimlockProperties(
    String endpoint,
    String tenant,
    String credential,
    String credentialFile,
    String caFile,
    String clientCertFile,
    String clientKeyFile,
    String insecure,
    String callTimeout,
    Integer callPoolSize,
    @DefaultValue Http http) {

  record Http(
      List<String> paths,
      List<String> methods,
      OnLeaseOver onLeaseOver,
      @DefaultValue("true") boolean keyRequired,
      boolean shared,
      boolean failOpen,
      @DefaultValue("8MB") DataSize maxBody,
      Duration lease,
      Duration maxWait,
      Duration lateResponseTimeout,
      Duration retention,
      Duration responseRetention) {}

  Settings toSettings() {
    var variables = new HashMap<String, String>();
    variables.put("CLAIMLOCK_ENDPOINT", endpoint);
    variables.put("CLAIMLOCK_TENANT", tenant);
    variables.put("CLAIMLOCK_CREDENTIAL", credential);
    variables.put("CLAIMLOCK_CREDENTIAL_FILE", credentialFile);
    variables.put("CLAIMLOCK_CA_FILE", caFile);
    variables.put("CLAIMLOCK_CLIENT_CERT_FILE", clientCertFile);
    variables.put("CLAIMLOCK_CLIENT_KEY_FILE", clientKeyFile);
    variables.put("CLAIMLOCK_INSECURE", insecure);
    variables.put("CLAIMLOCK_CALL_TIMEOUT", callTimeout);
    return Settings.from(variables);
  }

  /** Omits the credential. */
  @Override
  public String toString() {
    return "ClaimlockProperties[endpoint=" + endpoint + "]";
  }
}
