package app;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.net.InetSocketAddress;
import java.security.Principal;
import javax.persistence.EntityManager;
import javax.persistence.EntityManagerFactory;
import javax.servlet.http.*;
import javax.sql.DataSource;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.servlet.*;
import org.springframework.context.annotation.*;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.orm.jpa.*;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.*;
import org.springframework.web.context.support.AnnotationConfigWebApplicationContext;
import org.springframework.web.servlet.DispatcherServlet;

/** What Spring Boot and a team would put around the code of docs/examples/spring/README.md. */
@Configuration
@EnableTransactionManagement
@PropertySource("file:application-loadtest.properties")
@Import({Events.class, Rooms.class})
public class App {
    /** While this is set, the page's code runs as if it had no flush(). */
    static final ThreadLocal<Boolean> SKIP_FLUSH = ThreadLocal.withInitial(() -> false);

    @Bean
    DataSource dataSource(Environment settings) {
        return new DriverManagerDataSource(
            settings.getProperty("spring.datasource.url") + "?allowPublicKeyRetrieval=true",
            settings.getProperty("spring.datasource.username"),
            settings.getProperty("spring.datasource.password"));
    }

    @Bean
    LocalContainerEntityManagerFactoryBean entityManagerFactory(DataSource source) {
        var hibernate = new HibernateJpaVendorAdapter();
        hibernate.setDatabasePlatform("org.hibernate.dialect.MySQL5InnoDBDialect");
        var factory = new LocalContainerEntityManagerFactoryBean();
        factory.setDataSource(source);
        factory.setJpaVendorAdapter(hibernate);
        factory.setPackagesToScan("app");
        return factory;
    }

    @Bean
    EntityManager entities(EntityManagerFactory factory) {
        var real = SharedEntityManagerCreator.createSharedEntityManager(factory);
        InvocationHandler handler = (proxy, method, arguments) -> {
            var isSkipped = SKIP_FLUSH.get() && method.getName().equals("flush");
            return isSkipped ? null : org.springframework.util.ReflectionUtils.invokeMethod(method, real, arguments);
        };
        return (EntityManager) Proxy.newProxyInstance(App.class.getClassLoader(), new Class<?>[] {EntityManager.class}, handler);
    }

    @Bean
    JpaTransactionManager transactionManager(EntityManagerFactory factory) {
        return new JpaTransactionManager(factory);
    }

    @Bean
    TransactionTemplate transaction(JpaTransactionManager manager) {
        return new TransactionTemplate(manager);
    }

    @Bean
    JdbcTemplate jdbc(DataSource source) {
        return new JdbcTemplate(source);
    }

    @Bean
    ObjectMapper json() {
        return new ObjectMapper();
    }

    public static void main(String[] arguments) throws Exception {
        var context = new AnnotationConfigWebApplicationContext();
        context.register(Routes.class);
        // In place of a login, a header names the user.
        var servlet = new ServletHolder(new DispatcherServlet(context) {
            @Override
            protected void doService(HttpServletRequest request, HttpServletResponse response) throws Exception {
                super.doService(new HttpServletRequestWrapper(request) {
                    @Override
                    public Principal getUserPrincipal() {
                        return () -> getHeader("X-User");
                    }
                }, response);
            }
        });
        servlet.setInitOrder(0);
        var handler = new ServletContextHandler();
        handler.addServlet(servlet, "/");
        var server = new Server(new InetSocketAddress("127.0.0.1", Integer.parseInt(System.getenv("ZZOLTEST_BACKEND_PORT"))));
        server.setHandler(handler);
        server.start();
        System.out.println("backend started");
    }
}
