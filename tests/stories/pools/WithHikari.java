import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.locks.LockSupport;

/** HikariCP, as __init__.py describes. */
class WithHikari {
    public static void main(String[] arguments) {
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl(System.getenv("JDBC_URL"));
        for (int i = 0; i < Integer.parseInt(System.getenv("WORKERS")); i++) {
            new Thread(() -> {
                while (true) {
                    System.out.println(request(pool));
                    LockSupport.parkNanos(Long.parseLong(System.getenv("PAUSE_MS")) * 1_000_000);
                }
            }).start();
        }
    }

    static String request(HikariDataSource pool) {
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
}
