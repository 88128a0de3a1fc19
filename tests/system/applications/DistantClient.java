// Connects with the given JDBC URL until it succeeds, like a client in another zone than the database.

import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.net.SocketAddress;
import java.net.SocketTimeoutException;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.Properties;
import javax.net.SocketFactory;

public final class DistantClient extends SocketFactory {
    private static final int ROUND_TRIP_MS = 2;

    @Override
    public Socket createSocket() {
        return new Socket() {
            @Override
            public void connect(SocketAddress address, int timeoutMs) throws IOException {
                if (timeoutMs > 0 && timeoutMs < ROUND_TRIP_MS) {
                    throw new SocketTimeoutException("the timeout is shorter than one round trip");
                }
                super.connect(address, timeoutMs);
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

    public static void main(String[] arguments) throws InterruptedException {
        var properties = new Properties();
        properties.setProperty("user", System.getenv("PGUSER"));
        properties.setProperty("password", System.getenv("PGPASSWORD"));
        properties.setProperty("socketFactory", DistantClient.class.getName());
        while (true) {
            try {
                DriverManager.getConnection(arguments[0], properties).close();
                return;
            } catch (SQLException error) {
                System.err.println(error);
                Thread.sleep(100);
            }
        }
    }
}
