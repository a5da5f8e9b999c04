//! Words the problems of HTTPS routes.

use berth_wire::message::{Message, Remedy};
use berth_wire::remedy;

use super::timestamp;

causes! {
    /// Why a route does not work, or soon will not.
    HttpsCause {
        NameElsewhere { check: String, error: String, next_order: Message } => (
            "{check}. Point the name at the hosts, and open port 80: it is checked every 30 s. The CA said: {error}. \
             Next order: {}",
            next_order
        ),
        CaRefuses { error: String, next_order: Message } => ("the CA said: {error}. Next order: {}", next_order),
        AllowanceUsed { next_order: Message } => ("the CA's limits allow no order yet. Next order: {}", next_order),
        OrderNow => ("now"),
        OrderAt { time: i64 } => ("{}", timestamp(*time)),
        OrderAtOrOnRetry { time: i64 } => (
            "{}. To order sooner: {}", timestamp(*time), Remedy::new("berth https retry")
        ),
        CaUnavailable { error: String, next_try: i64 } => ("{error}. Next try: {}", timestamp(*next_try)),
        NoCertificate { name: String, cause: Message } => ("{name} has no valid certificate: {}", cause),
        RenewalFailing { name: String, cause: Message } => ("the certificate of {name} cannot be renewed: {}", cause),
        OwnCertificateEnds { name: String, time: i64 } => (
            "the certificate of {name} expires at {}, and nothing renews it: replace its secret", timestamp(*time)
        ),
        Expired { name: String } => ("the certificate of {name} has expired"),
        RouteStopped { service_name: String } => (
            "service {service_name} is stopped or scaled to 0, so its routes get 503"
        ),
        RouteWithoutTasks { service_name: String } => (
            "no task of service {service_name} is ready, so its routes get 503. See why: {}",
            remedy::why(service_name)
        ),
        RoutePortClosed { service_name: String, port: u16 } => (
            "service {service_name} does not listen on port {port}, or only on localhost, so its routes get 503. \
             Unless it is still starting, correct berth.https.port or the app"
        ),
        UsersUnusable { secret: String, failure: String } => (
            "secret {secret} of berth.https.users is unusable, so the route gets 503: {failure}"
        ),
        PasswordKept { service_name: String, secret: String } => (
            "service {service_name} keeps the passwords in secret {secret}. To open its routes to everybody, set its \
             label berth.https.users to none"
        ),
        PasswordUndecided { route: String, secret: String } => (
            "route {route} has had the passwords in secret {secret}. Set the label berth.https.users to a secret, or \
             to none to open the route to everybody"
        ),
        UsersOutranked { service_name: String } => (
            "service {service_name} has the service label berth.https.users, which outranks the container label. \
             Change the service label instead"
        ),
        HostLacksPasswords { host_name: String } => (
            "host {host_name} does not respond, and lacks the current passwords. If its proxy still serves the \
             route, it admits the visitors that it did before: start Berth there, or remove the host"
        ),
        NoProxy => ("no host serves port 443. See why: {}", remedy::list_routes()),
        ProxyFailed { host_name: String, error: String } => ("host {host_name} serves no route: {error}"),
        ProxyPortTaken { host_name: String, ports: Vec<u16> } => (
            "another program or container holds port {} on host {host_name}, and gets its traffic until it frees it",
            Message::join(ports.iter().map(u16::to_string), " and ")
        ),
        ProxyLacksKeys { host_name: String, error: String } => (
            "host {host_name} cannot read new certificates: {error}"
        ),
    }
}
