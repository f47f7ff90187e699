//! Sites in which nginx intercepts the errors of the service.

use super::{
    DAY,
    configs::{below, file, printed, replaced},
    daily,
    programs::{Kind, Port, Proxy},
    recorder::Recorder,
};
use crate::{
    curl::curl,
    support::{Folder, Server, avoid_the_end_of},
};

/// A location for PHP that has only the `include` of step 3.
const UNSPLIT: &str = r"location ~ \.php$ {
    include peerlimit/nginx-location.conf;
    include fastcgi.conf;
    fastcgi_intercept_errors on;
    fastcgi_pass 127.0.0.1:9000;
}";

/// Returns whether the client gets the body of the script's own 403. Also checks that the limit applies.
fn keeps_the_403_of_the_service(locations: &str) -> bool {
    avoid_the_end_of(DAY);
    let (folder, port, recorder) = (Folder::new(), Port::reserve(), Recorder::start());
    let _server = Server::start(&folder.write("rules.yaml", daily("remote_address", 2)), &["--port", &port.number()]);
    let proxy = Proxy::start_edited(Kind::Nginx, &port, &recorder.service, |text| {
        below(text, "listen 8000;", &replaced(locations, "127.0.0.1:9000", &recorder.fastcgi.to_string()))
            + &file("fastcgi.conf", "fastcgi_param SCRIPT_NAME $fastcgi_script_name;")
    });
    let [private, public, refused] =
        ["/private.php", "/index.php", "/index.php"].map(|target| curl(proxy.address(), target, &[]));
    assert_eq!([private.status, public.status, refused.status], [403, 200, 429], "{locations}");
    assert!(refused.retry_after() > 0);
    private.body == "received by PHP"
}

#[test]
#[ignore = "needs nginx"]
fn a_site_that_intercepts_errors_keeps_the_403_of_its_service() {
    assert!(!keeps_the_403_of_the_service(UNSPLIT));
    assert!(keeps_the_403_of_the_service(&replaced(UNSPLIT, "fastcgi_intercept_errors on;", "")));
    assert!(keeps_the_403_of_the_service(&format!("error_page 404 /missing.html; {}", printed("intercept.conf"))));
}
