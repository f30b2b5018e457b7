import module java.sql;

/** JDBC, as ../test_drivers.py describes. It prepares a statement on the server at its fifth use. */
void main(String[] arguments) throws Exception {
    var session = DriverManager.getConnection(arguments[0]);
    session.createStatement().execute(System.getenv("SETUP"));
    session.setAutoCommit(false);
    var step = session.prepareStatement(System.getenv("STEP").replace("$1", "?"));
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
        step.setString(1, lines.nextLine());
        var rows = step.executeQuery();
        rows.next();
        var answer = rows.getString(1);
        session.commit();
        IO.println(answer);
    }
}
