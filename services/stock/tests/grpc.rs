//! The service on a real node, called by the generated client over TCP.

use std::net::TcpListener;

use tidings::config::Config;
use tidings::prelude::*;
use tidings_stock::grpc::proto::stock_client::StockClient;
use tidings_stock::grpc::proto::{GetLevelRequest, RestockRequest};
use tidings_stock::service::{ItemSold, Stock};
use tonic::Code;

fn delivery(id: &str, count: u32) -> RestockRequest {
    RestockRequest { delivery_id: id.to_owned(), item: "tea".to_owned(), count }
}

/// A repeated call must not add its delivery twice, and a refused call must add nothing.
#[tokio::test(flavor = "multi_thread")]
async fn calls_and_events_change_the_same_state() {
    let data = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.node.data_dir = data.path().to_owned();
    config.http.port = 0;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let node = tidings_stock::add_to(Node::with(config), listener).start().await.unwrap();
    let mut client = StockClient::connect(url).await.unwrap();

    for (id, level) in [("D-1", 10), ("D-1", 10), ("D-2", 20)] {
        assert_eq!(client.restock(delivery(id, 10)).await.unwrap().into_inner().count, level);
    }
    for wrong in [delivery("D-3", 0), delivery("", 1)] {
        assert_eq!(client.restock(wrong).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let sold = ItemSold { item: "tea".to_owned(), count: 3 };
    let published = node.publisher().publish(&sold).await.unwrap();
    node.publisher().wait_for(Stock::NAME, &published, 30.secs()).await.unwrap();

    let level = |item: &str| GetLevelRequest { item: item.to_owned() };
    assert_eq!(client.get_level(level("tea")).await.unwrap().into_inner().count, 17);
    assert_eq!(client.get_level(level("rum")).await.unwrap_err().code(), Code::NotFound);
    node.stop().await;
}
