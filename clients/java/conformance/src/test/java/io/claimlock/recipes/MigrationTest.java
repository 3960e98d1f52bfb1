package io.claimlock.recipes;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.springframework.jdbc.datasource.init.ScriptUtils.EOF_STATEMENT_SEPARATOR;

import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import javax.sql.DataSource;
import liquibase.integration.spring.SpringLiquibase;
import org.flywaydb.core.Flyway;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.core.io.DefaultResourceLoader;
import org.springframework.core.io.FileSystemResource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.init.ResourceDatabasePopulator;

/** The recipes of "Migration tools". */
@Timeout(120)
class MigrationTest {
  private final DataSource database = new DriverManagerDataSource(Servers.createDatabase());
  private final JdbcTemplate jdbc = new JdbcTemplate(database);
  private ClassLoader classPath;
  private Path schema;
  @TempDir Path resources;

  @BeforeEach
  void saveSchema() throws Exception {
    schema = Files.createDirectory(resources.resolve("db")).resolve("claimlock.sql");
    String binary = System.getenv().getOrDefault("CLAIMLOCK_BIN", "claimlock");
    var command = new ProcessBuilder(binary, "schema").redirectOutput(schema.toFile());
    assertThat(command.start().waitFor()).isZero();
    classPath =
        new URLClassLoader(new URL[] {resources.toUri().toURL()}, getClass().getClassLoader());
  }

  private void assertInstalled() {
    String functions =
        "SELECT proname, prosrc FROM pg_proc WHERE proname LIKE 'claimlock%' ORDER BY 1, 2";
    assertThat(jdbc.queryForList(functions))
        .isNotEmpty()
        .isEqualTo(Servers.jdbc.queryForList(functions));
  }

  private void runLiquibase(String name, String changelog) throws Exception {
    System.setProperty("liquibase.analytics.enabled", "false");
    Files.writeString(resources.resolve(name), changelog);
    var liquibase = new SpringLiquibase();
    liquibase.setDataSource(database);
    liquibase.setResourceLoader(new DefaultResourceLoader(classPath));
    liquibase.setChangeLog("classpath:" + name);
    liquibase.afterPropertiesSet();
  }

  @Test
  void liquibase() throws Exception {
    String page = Servers.page();
    int start = page.indexOf("databaseChangeLog:");
    String changelog = page.substring(start, page.indexOf("```", start));
    assertThatThrownBy(() -> runLiquibase("control.yaml", changelog.replace("false", "true")))
        .hasMessageContaining("Unterminated dollar quote");
    runLiquibase("changelog.yaml", changelog);
    assertInstalled();
  }

  @Test
  void flyway() throws IOException {
    Files.copy(schema, resources.resolve("R__claimlock.sql"));
    Flyway.configure().dataSource(database).locations("filesystem:" + resources).load().migrate();
    assertInstalled();
  }

  @Test
  void springInitializer() throws IOException {
    var populator = new ResourceDatabasePopulator(new FileSystemResource(schema));
    assertThatThrownBy(() -> populator.execute(database))
        .hasStackTraceContaining("Unterminated dollar quote");
    assertThat(Servers.page()).contains("spring.sql.init.separator=" + EOF_STATEMENT_SEPARATOR);
    populator.setSeparator(EOF_STATEMENT_SEPARATOR);
    populator.execute(database);
    // Spring removes comments and joins lines, so the functions' text differs.
    String functions = "SELECT proname FROM pg_proc WHERE proname LIKE 'claimlock%' ORDER BY 1";
    assertThat(jdbc.queryForList(functions)).isEqualTo(Servers.jdbc.queryForList(functions));
    assertThat(jdbc.queryForObject("SELECT claimlock_sweep()", Long.class)).isZero();
  }
}
