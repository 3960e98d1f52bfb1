<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.claimlock</groupId>
    <artifactId>claimlock-parent</artifactId>
    <version>0.8.0</version>
  </parent>

  <artifactId>claimlock-shedlock</artifactId>
  <name>${project.artifactId}</name>
  <description>A ShedLock LockProvider backed by Claimlock</description>

  <dependencies>
    <dependency>
      <groupId>io.claimlock</groupId>
      <artifactId>claimlock</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-core</artifactId>
      <version>${shedlock.version}</version>
      <!-- Otherwise Maven could pair this version with the application's newer shedlock-spring. -->
      <scope>provided</scope>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-spring</artifactId>
      <version>${shedlock.version}</version>
      <scope>test</scope>
    </dependency>
  </dependencies>
</project>
