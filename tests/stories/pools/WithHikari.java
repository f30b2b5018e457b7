import module java.sql;
import com.zaxxer.hikari.HikariDataSource;

/** HikariCP, as __init__.py describes. */
void main() {
    HikariDataSource pool = new HikariDataSource();
    pool.setJdbcUrl(System.getenv("JDBC_URL"));
    for (int i = 0; i < Integer.parseInt(System.getenv("WORKERS")); i++) {
        new Thread(() -> {
            while (true) {
                IO.println(request(pool));
                LockSupport.parkNanos(Long.parseLong(System.getenv("PAUSE_MS")) * 1_000_000);
            }
        }).start();
    }
}

String request(HikariDataSource pool) {
    String failure = "refused";
    try (Connection session = pool.getConnection(); Statement statement = session.createStatement()) {
        session.setAutoCommit(false);
        statement.execute(System.getenv("INSERT"));
        failure = "cut";
        statement.execute(System.getenv("INSERT"));
        session.commit();
        return "committed";
    } catch (SQLException error) {
        System.err.println("HikariCP: " + error.getMessage());
        return failure;
    }
}
