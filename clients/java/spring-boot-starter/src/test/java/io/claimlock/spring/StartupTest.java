package io.claimlock.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.databind.ObjectMapper;
import io.claimlock.spring.web.IdempotencyOptions;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplicationAotProcessor;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.context.aot.AbstractAotProcessor;
import org.springframework.core.env.StandardEnvironment;
import org.springframework.core.env.SystemEnvironmentPropertySource;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RestController;

/** Settings that would protect nothing stop the application. */
@Timeout(120)
class StartupTest {
  @EnableAutoConfiguration
  @RestController
  public static class Application {
    /** Takes {@code name=value} pairs, of which those in upper case are environment variables. */
    public static void main(String[] settings) {
      var variables = new HashMap<String, Object>();
      var environment = new StandardEnvironment();
      var application =
          new SpringApplicationBuilder(Application.class)
              .environment(environment)
              .lazyInitialization(true)
              .properties(
                  "server.address=127.0.0.1",
                  "server.port=0",
                  "server.servlet.context-path=/shop",
                  "claimlock.http.on-lease-over=take-over");
      for (String setting : settings) {
        if (setting.startsWith("CLAIMLOCK_")) {
          variables.put(setting.split("=", 2)[0], setting.split("=", 2)[1]);
        } else {
          application.properties(setting);
        }
      }
      environment
          .getPropertySources()
          .addFirst(new SystemEnvironmentPropertySource("systemEnvironment", variables));
      application.run().close();
    }

    @PostMapping({"/orders/{id}", "/shop/items", "/{tenant}/{id}/pay"})
    void order() {}

    @Bean
    @Profile("customized")
    IdempotencyOptions.Customizer paths() {
      return options -> options.paths("/**");
    }

    @PutMapping("/cart")
    void cart() {}
  }

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      textBlock =
          """
          claimlock.http.path=/orders/* | unknown property claimlock.http.path;
          claimlock.paths[0]=/orders/* | property claimlock.paths
          claimlock.tenant=acme | protects nothing without paths
          claimlock.tennant=acme | property claimlock.tennant
          spring.profiles.active=customized claimlock.http.on-lease-over= | customizer
          CLAIMLOCK_HTTP_PATH=/orders/* | property claimlock.http.path;
          claimlock.http.paths=/shop/orders/** | context path
          claimlock.http.paths=/orders/*,/cart claimlock.http.methods=POST | claimlock.http.methods
          claimlock.http.paths=/orders | correct or remove
          claimlock.http.paths=/** spring.main.web-application-type=reactive | WebFlux
          """)
  void refuses(String settings, String message) {
    assertThatThrownBy(() -> Application.main(settings.split(" "))).hasMessageContaining(message);
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "claimlock.http.on-lease-over=",
        "claimlock.http.paths=/cart claimlock.endpoint=http://a.invalid claimlock.credential=a"
            + " claimlock.insecure=true",
        "claimlock.http.paths=${claimlock.refunds.paths} claimlock.refunds.paths=/refunds",
        "claimlock.http.paths=/shop/items,/api/cart,/other claimlock.http.methods=POST,PUT"
            + " spring.mvc.servlet.path=/api claimlock.enabled=true claimlock.http.maxWait=1s",
        "spring.main.web-application-type=none CLAIMLOCK_HTTP_PATHS_0=/a CLAIMLOCK_HTTP_MAX_WAIT=1s"
            + " CLAIMLOCK_HTTP_ADDR=a CLAIMLOCK_HTTP_PORT=1 CLAIMLOCK_CREDENTIALS_FILE=a"
      })
  void accepts(String settings) {
    Application.main(settings.split(" "));
  }

  @Test
  void passesAotProcessing(@TempDir Path out) {
    var settings =
        AbstractAotProcessor.Settings.builder()
            .sourceOutput(out)
            .resourceOutput(out)
            .classOutput(out)
            .groupId("test")
            .artifactId("test");
    String[] arguments = {"claimlock.http.paths=/**"};
    new SpringApplicationAotProcessor(Application.class, settings.build(), arguments).process();
  }

  @Test
  void metadataListsEveryProperty() throws Exception {
    var file = Path.of("target/classes/META-INF/spring-configuration-metadata.json").toFile();
    List<String> names = new ObjectMapper().readTree(file).findValuesAsText("name");
    assertThat(SettingsCheck.fields(ClaimlockProperties.class))
        .allMatch(name -> name.equals("http") || names.contains("claimlock." + name));
    assertThat(SettingsCheck.fields(ClaimlockProperties.Http.class))
        .allMatch(name -> names.contains("claimlock.http." + name));
  }
}
