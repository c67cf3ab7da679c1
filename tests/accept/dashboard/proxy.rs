//! A shop in TypeScript, the command and the dashboard all reach a node through nginx, under a path prefix.

use std::process::Command;

use serde_json::{Value, json};

use crate::dashboard::{NARROW, WIDE};
use crate::harness::*;

const TOKEN: &str = "the-token-of-this-test";

/// nginx with the configuration from the documents.
struct Proxy {
    url: String,
    _process: Process,
}

impl Proxy {
    fn start(node: &Node) -> Self {
        let port = free_port();
        let page = text_of(in_repository("docs/operations/proxy.md"));
        let block = page.split("```").find_map(|block| block.strip_prefix("nginx")).unwrap();
        // Nothing listens at the second address, as if that node were down.
        let documented = block
            .replace("10.0.0.1:7270", &format!("127.0.0.1:{}", node.port))
            .replace("10.0.0.2:7270", &format!("127.0.0.1:{}", free_port()))
            .replace("server 10.0.0.3:7270;", "")
            .replace("listen 80", &format!("listen 127.0.0.1:{port}"));
        let url = format!("http://127.0.0.1:{port}/tidings");
        Self { url, _process: http_proxy(&node.folder, &documented) }
    }

    fn connect(&self, mut program: Command) -> Command {
        program.env("TIDINGS_CLIENT__SERVER", format!("{}/", self.url));
        program.env("TIDINGS_CLIENT__TOKEN", TOKEN);
        program
    }
}

impl Cli for Proxy {
    fn command(&self, words: &str) -> Command {
        self.connect(tidings(&format!("--server {}/ {words}", self.url)))
    }
}

fn texts(browser: &mut Browser, selector: &str) -> Value {
    let all = format!("[...document.querySelectorAll('{selector}')]");
    browser.evaluate(&format!("{all}.map((it) => it.textContent)"))
}

fn go_to(browser: &mut Browser, page: &str) {
    browser.evaluate(&format!("location.hash = '#/{page}'"));
}

fn the_map_is_readable(browser: &mut Browser) {
    browser.wait_for_text("reads all 7 topics");
    browser.wait_for("document.querySelector('.latest a')");
    // `catalog` also publishes over HTTP, and that line starts at its service. The audit has no line.
    assert_eq!(texts(browser, ".client"), json!(["storefront"]));
    assert_eq!(browser.evaluate("document.querySelectorAll('.lines polygon').length"), 17);
    let colours =
        "[...document.querySelectorAll('.topic')].map((it) => getComputedStyle(it).borderColor)";
    assert_eq!(browser.evaluate(&format!("new Set({colours}).size")), 7);
    let is_cut = "[...document.querySelectorAll('.map, .service b')].some((it) => it.scrollWidth > it.clientWidth)";
    assert_eq!(browser.evaluate(is_cut), false);
    let page = texts(browser, "main").to_string();
    assert!(!page.contains("Secret Street") && !page.contains("tidings.timer"), "{page}");

    let card = "document.querySelector('.service[href$=basket]')";
    browser.evaluate(
        "Object.assign(document.querySelector('.hiding select'), { value: 'basket' })
            .dispatchEvent(new Event('change'))",
    );
    browser.wait_for(&format!("!{card}"));
    browser.click(".hiding button", "Show basket");
    browser.wait_for(card);
}

fn the_chain_is_whole(browser: &mut Browser) {
    browser.wait_for_text("by storefront");
    browser.wait_for_text("timer review");
    // On a busy machine the search can run out of time. The page says so, and searches again.
    browser.wait_for_text("webhook.due.v1");
    let story = json!([
        "order.place.v1",
        "order.started.v1",
        "timer grace",
        "order.submitted.v1",
        "stock.reserved.v1",
        "order.confirmed.v1",
        "payment.succeeded.v1",
        "order.paid.v1",
        "webhook.due.v1",
    ]);
    assert_eq!(texts(browser, ".step a"), story);
    assert_eq!(browser.evaluate("document.documentElement.scrollWidth"), NARROW.width);
}

#[test]
#[ignore = "acceptance"]
fn a_shop_is_drawn_truthfully_behind_nginx() {
    let mut serve = relaxed(tidings("serve"));
    serve.env("TIDINGS_HTTP__TOKEN", TOKEN);
    let node = Node::started(serve);
    let proxy = Proxy::start(&node);
    let mut shop = proxy.connect(script("tests/accept/dashboard/shop.mts"));
    shop.arg("1");
    let _shop = Process::start(shop, node.folder.join("shop.log"));
    let mut browser = Browser::start();

    // The slash in this id must arrive as it was sent.
    let chain = proxy.wait_for_text("event show order/1", "webhook-sender: handled");
    assert_contains(&chain, "published by storefront");

    browser.open(&proxy.url, WIDE);
    browser.fill("input[name=token]", TOKEN);
    browser.click("button", "Sign in");
    the_map_is_readable(&mut browser);
    go_to(&mut browser, "topics/jobs");
    browser.wait_for_text("This topic has no events yet.");
    go_to(&mut browser, "services/webhook-sender");
    browser.wait_for("document.querySelector('.instances').innerText.includes('webhooks')");
    // Only the live stream tells the page of this.
    proxy.printed("service pause webhook-sender");
    browser.wait_for_text(&format!("tidings service resume webhook-sender --server {}", proxy.url));
    browser.open(&format!("{}/ui#/events/order%2F1", proxy.url), NARROW);
    the_chain_is_whole(&mut browser);

    browser.errors.retain(|error| !error.contains("status of 401"));
    assert_eq!(browser.errors, Vec::<String>::new(), "errors on the console");
    let is_outside = |url: &&String| url.starts_with("http") && !url.starts_with(&proxy.url);
    assert_eq!(browser.requests.iter().find(is_outside), None);
}
