// Records payments exactly once across failovers, with the JDBC driver and HikariCP. See docs/applications.md.
//
//   regent routes export orders --format hikari --database app > hikari.properties
//   export CLASSPATH=.:postgresql.jar:HikariCP.jar:slf4j-api.jar
//   javac Payments.java && echo payment-1 | java Payments hikari.properties
//
// Each line of the input is a request ID, which is printed once its payment is committed. PGUSER and PGPASSWORD give
// the login.

import com.zaxxer.hikari.HikariConfig;
import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.Socket;
import java.net.SocketAddress;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.time.Duration;
import java.util.Properties;
import java.util.concurrent.Executors;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.net.SocketFactory;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

public final class Payments {
    private static final Duration RETRY_FOR = Duration.ofSeconds(30);
    // The SQLSTATEs of a broken connection, a shutdown, and a crash, for example because of a full or failing disk.
    private static final String SERVER_FAILURE = "08...|57P..|53100|58030|XX000";
    private static final String RECORD_REQUEST = """
        INSERT INTO requests (id) VALUES (?)
        ON CONFLICT (id) DO UPDATE SET attempts = requests.attempts + 1
        RETURNING attempts""";

    /**
     * The statements of one transaction. They may run several times, so they must only use the database. They must not
     * commit or roll back.
     */
    interface Work {
        void run(Connection connection) throws SQLException;
    }

    /**
     * Gives up on a dead host well before connectTimeout expires. Some versions of the driver apply that timeout to the
     * whole list of hosts, so a dead host would leave no time for the new primary.
     */
    public static final class DialTimeoutSockets extends SocketFactory {
        private final int dialTimeoutMs;

        public DialTimeoutSockets(Properties properties) {
            dialTimeoutMs = Integer.parseInt(properties.getProperty("dialTimeoutMs", "0"));
        }

        @Override
        public Socket createSocket() {
            return new Socket() {
                @Override
                public void connect(SocketAddress address, int timeoutMs) throws IOException {
                    super.connect(address, dialTimeoutMs > 0 ? dialTimeoutMs : timeoutMs);
                }

                // Java's TLS calls this when it closes a connection, and then reads once more. With a dead host, that
                // read would take as long as the timeout that has just expired.
                @Override
                public void shutdownOutput() throws IOException {
                    setSoTimeout(1);
                    super.shutdownOutput();
                }
            };
        }

        // The driver only asks for sockets that are not yet connected.
        @Override public Socket createSocket(String host, int port) { throw new UnsupportedOperationException(); }
        @Override public Socket createSocket(InetAddress host, int port) { throw new UnsupportedOperationException(); }
        @Override public Socket createSocket(String host, int port, InetAddress local, int localPort) {
            throw new UnsupportedOperationException();
        }
        @Override public Socket createSocket(InetAddress host, int port, InetAddress local, int localPort) {
            throw new UnsupportedOperationException();
        }
    }

    private final HikariDataSource pool;
    private final Duration shortStatementTimeout;

    Payments(HikariConfig config) {
        config.addDataSourceProperty("socketFactory", DialTimeoutSockets.class.getName());
        pool = new HikariDataSource(config);
        var timeoutMs = config.getDataSourceProperties().getProperty("shortStatementTimeoutMs", "0");
        shortStatementTimeout = Duration.ofMillis(Long.parseLong(timeoutMs));
    }

    /**
     * Commits the work once for this request ID. A statement that gets no reply within the timeout is treated like a
     * dead host, so the timeout must be longer than the slowest statement.
     */
    void write(String requestId, Duration timeout, Work work) throws SQLException, InterruptedException {
        long deadline = System.nanoTime() + RETRY_FOR.toNanos();
        Exception cause = null;
        boolean isRetry = false;
        for (long pauseMs = 100; System.nanoTime() - deadline < 0; pauseMs = Math.min(2 * pauseMs, 1000)) {
            var isNew = new AtomicBoolean();
            Work trackedWork = connection -> {
                isNew.set(true);
                work.run(connection);
            };
            try (var connection = pool.getConnection()) {
                if (attempt(connection, requestId, timeout, trackedWork)) {
                    return;
                }
            } catch (SQLTransientConnectionException noConnection) {
                cause = noConnection;
            } catch (SQLException | RuntimeException error) {
                cause = error;
                if (!isServerFailure(error)) {
                    if (isRetry || !isNew.get()) {
                        break; // This attempt was rolled back, but an earlier attempt or call may have been committed.
                    }
                    throw error;
                }
                // The idle connections lead to the same host, and each would need its own timeout to fail.
                pool.getHikariPoolMXBean().softEvictConnections();
            }
            isRetry = true;
            // The pause is random and doubles up to one second, so that retrying clients do not overload the servers.
            Thread.sleep(ThreadLocalRandom.current().nextLong(pauseMs / 2, pauseMs));
        }
        throw new SQLException("the outcome is unknown; it is safe to repeat request " + requestId, "08007", cause);
    }

    /** A crash can have any SQLSTATE. The driver then reports the broken connection as the next exception. */
    private static boolean isServerFailure(Exception error) {
        return error instanceof SQLException it
                && (String.valueOf(it.getSQLState()).matches(SERVER_FAILURE) || isServerFailure(it.getNextException()));
    }

    /** Returns false if the commit gave a warning, as it does when its wait for the standbys is cancelled. */
    private static boolean attempt(Connection connection, String requestId, Duration timeout, Work work)
            throws SQLException {
        // HikariCP restores both settings, and rolls back an open transaction, when the connection is returned.
        connection.setNetworkTimeout(Runnable::run, Math.toIntExact(timeout.toMillis()));
        connection.setAutoCommit(false);
        try (var statement = connection.prepareStatement(RECORD_REQUEST)) {
            statement.setString(1, requestId);
            var row = statement.executeQuery();
            if (row.next() && row.getInt("attempts") == 1) {
                work.run(connection);
            }
        }
        // In both of these states, COMMIT would commit nothing and still report success.
        var state = connection.unwrap(BaseConnection.class).getTransactionState();
        if (state == TransactionState.IDLE) {
            throw new SQLException("the work ended the transaction", "25P01");
        }
        if (state == TransactionState.FAILED) {
            throw new SQLException("the work ignored an error, which aborted the transaction", "25P02");
        }
        connection.clearWarnings();
        connection.commit();
        for (var warning = connection.getWarnings(); warning != null; warning = warning.getNextWarning()) {
            if ("01000".equals(warning.getSQLState())) {
                return false;
            }
        }
        return true;
    }

    private void pay(String requestId) {
        try {
            write(requestId, shortStatementTimeout, connection -> {
                try (var statement = connection.prepareStatement("INSERT INTO payments VALUES (?, 100)")) {
                    statement.setString(1, requestId);
                    statement.executeUpdate();
                }
            });
            System.out.println(requestId);
        } catch (SQLException | InterruptedException error) {
            var cause = error.getCause() == null ? "" : ", caused by " + error.getCause();
            System.err.println(requestId + " is not confirmed: " + error + cause);
        }
    }

    public static void main(String[] arguments) throws InterruptedException {
        var config = new HikariConfig(arguments[0]);
        config.setUsername(System.getenv("PGUSER"));
        config.setPassword(System.getenv("PGPASSWORD"));
        var payments = new Payments(config);
        var workers = Executors.newFixedThreadPool(4);
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        input.lines().forEach(requestId -> workers.execute(() -> payments.pay(requestId)));
        workers.shutdown();
        workers.awaitTermination(1, TimeUnit.HOURS);
        payments.pool.close();
    }
}
