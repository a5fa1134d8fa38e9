<!-- The Cassandra server that bench/peers.sh downloads. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>atoll</groupId>
  <artifactId>cassandra</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.cassandra</groupId>
      <artifactId>cassandra-all</artifactId>
      <version>5.0.9</version>
    </dependency>
  </dependencies>
</project>
