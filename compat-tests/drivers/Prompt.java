import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Scanner;

/** Runs each line of input through JDBC, and prints "ok" or the error code. The argument is the path of the extension or of a database. */
public class Prompt {
    public static void main(String[] arguments) throws SQLException {
        String path = arguments[0];
        if (path.endsWith(".so")) {
            try (Connection loader = DriverManager.getConnection("jdbc:sqlite::memory:?enable_load_extension=true")) {
                loader.createStatement().execute("SELECT load_extension('" + path + "')");
            }
            path = "file:db?vfs=dq";
        }
        Connection db = DriverManager.getConnection("jdbc:sqlite:" + path);
        Scanner input = new Scanner(System.in);
        while (input.hasNextLine()) {
            String line = input.nextLine();
            try (Statement statement = db.createStatement()) {
                switch (line) {
                    case "begin()" -> db.setAutoCommit(false);
                    case "commit()" -> db.commit();
                    case "rollback()" -> db.rollback();
                    default -> statement.execute(line);
                }
                System.out.println("ok");
            } catch (SQLException error) {
                System.out.println("error " + error.getErrorCode());
            }
        }
    }
}
