import org.testcontainers.postgresql.PostgreSQLContainer;
import org.testcontainers.utility.DockerImageName;
import org.testcontainers.utility.MountableFile;

/** Testcontainers' module for Java, with an initial script. */
void main() throws Exception {
    var image = DockerImageName.parse("neon-local").asCompatibleSubstituteFor("postgres");
    try (var server = new PostgreSQLContainer(image)) {
        server.withCopyFileToContainer(MountableFile.forHostPath("init.sql"), "/docker-entrypoint-initdb.d/").start();
        var rows = server.createConnection("").createStatement().executeQuery("table notes");
        rows.next();
        IO.println(rows.getString(1));
    }
}
