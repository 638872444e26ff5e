<!-- jetcd, and the generators that match its protobuf and gRPC. test_generated_code.py copies them and runs javac. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>kvstore</groupId>
  <artifactId>beside-jetcd</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.6</version>
    </dependency>
    <dependency>
      <groupId>com.google.protobuf</groupId>
      <artifactId>protoc</artifactId>
      <version>3.25.8</version>
      <type>exe</type>
      <classifier>${platform}</classifier>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>protoc-gen-grpc-java</artifactId>
      <version>1.76.0</version>
      <type>exe</type>
      <classifier>${platform}</classifier>
    </dependency>
  </dependencies>
</project>
