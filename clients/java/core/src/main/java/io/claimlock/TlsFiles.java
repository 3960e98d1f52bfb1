package io.claimlock;

import com.google.protobuf.ByteString;
import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import io.grpc.util.CertificateUtils;
import java.io.IOException;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.PrivateKey;
import java.security.Signature;
import java.util.List;

/**
 * TLS credentials from PEM files that may be renewed on disk. grpc-java's reloading key manager
 * polls at most once a minute, too late for a call that an expired certificate has just failed.
 */
final class TlsFiles {
  private final Path caFile;
  private final Path certFile;
  private final Path keyFile;
  private List<ByteString> contents;
  private ChannelCredentials credentials;

  TlsFiles(Settings settings) {
    caFile = settings.caFile;
    certFile = settings.clientCertFile;
    keyFile = settings.clientKeyFile;
    if ((certFile == null) != (keyFile == null)) {
      throw new IllegalArgumentException("mutual TLS requires both a certificate and a key file");
    }
    try {
      load();
    } catch (IOException | GeneralSecurityException e) {
      throw new IllegalArgumentException("invalid TLS files (PEM, with a PKCS #8 key): " + e, e);
    }
  }

  /** Rereads the files. Returns the same object as before unless they have changed. */
  synchronized ChannelCredentials reload() {
    try {
      load();
    } catch (IOException | GeneralSecurityException | IllegalArgumentException e) {
      // A renewal may be half written, so keep the previous credentials.
    }
    return credentials;
  }

  private void load() throws IOException, GeneralSecurityException {
    ByteString ca = read(caFile);
    ByteString cert = read(certFile);
    ByteString key = read(keyFile);
    if (List.of(ca, cert, key).equals(contents)) {
      return;
    }
    var builder = TlsChannelCredentials.newBuilder();
    if (caFile != null) {
      if (CertificateUtils.getX509Certificates(ca.newInput()).length == 0) {
        throw new GeneralSecurityException("no certificate in " + caFile);
      }
      builder.trustManager(ca.newInput());
    }
    if (certFile != null) {
      checkPair(cert, key);
      builder.keyManager(cert.newInput(), key.newInput());
    }
    credentials = builder.build();
    contents = List.of(ca, cert, key);
  }

  private void checkPair(ByteString cert, ByteString key)
      throws IOException, GeneralSecurityException {
    var chain = CertificateUtils.getX509Certificates(cert.newInput());
    PrivateKey privateKey = CertificateUtils.getPrivateKey(key.newInput());
    var signature =
        Signature.getInstance(
            privateKey.getAlgorithm().equals("RSA") ? "SHA256withRSA" : "SHA256withECDSA");
    signature.initSign(privateKey);
    byte[] signed = signature.sign();
    if (chain.length > 0) {
      signature.initVerify(chain[0].getPublicKey());
    }
    if (chain.length == 0 || !signature.verify(signed)) {
      throw new GeneralSecurityException(keyFile + " does not match " + certFile);
    }
  }

  private static ByteString read(Path file) throws IOException {
    return file == null ? ByteString.EMPTY : ByteString.copyFromUtf8(TextFile.read(file));
  }
}
