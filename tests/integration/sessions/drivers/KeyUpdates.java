import module java.sql;
import org.postgresql.PGConnection;

/** Counts the rows of a large COPY, and asks the server for new TLS keys after each 256 kB. */
void main(String[] arguments) throws Exception {
  Security.setProperty("jdk.tls.keyLimits", "AES/GCM/NoPadding KeyUpdate 2^18");
  try (var session = DriverManager.getConnection(arguments[0])) {
    var copy = session.unwrap(PGConnection.class).getCopyAPI().copyOut(arguments[1]);
    int rows = 0;
    while (copy.readFromCopy() != null) {
      // A slow reader keeps the proxy's socket full, so that a KeyUpdate finds a record half written.
      if (++rows % 200 == 0) Thread.sleep(3);
    }
    IO.println(rows);
  }
}
