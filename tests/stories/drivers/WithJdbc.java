import module java.sql;

/** JDBC, as __init__.py describes. */
void main() throws InterruptedException {
    Connection session = null;
    for (Scanner lines = new Scanner(System.in); lines.hasNextLine(); ) {
        String statement = lines.nextLine();
        int errors = 0;
        while (true) {
            try {
                session = session == null ? DriverManager.getConnection(System.getenv("JDBC_URL")) : session;
                session.createStatement().execute(statement);
                break;
            } catch (SQLException error) {
                System.err.println("JDBC: " + error.getMessage());
                session = null;
                statement = System.getenv("COMMIT");
                errors++;
                Thread.sleep(100);
            }
        }
        IO.println(errors);
    }
}
