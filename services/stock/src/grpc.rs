//! The gRPC server. A write asks a handler, and a read returns the state that the handlers have left.

use std::net::TcpListener;
use std::sync::Arc;

use tidings::RetryClass;
use tidings::prelude::*;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::service::{ItemRestocked, Stock};
use proto::{GetLevelRequest, Level, RestockRequest, stock_server};

/// The messages, the server and the client of `proto/stock.proto`.
#[allow(clippy::all, clippy::pedantic, unused_qualifications, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("stock.v1");
}

type Answer = Result<Response<Level>, Status>;

/// Serves until the node stops. The listener outlives a restart of this task, so the port stays open.
///
/// # Errors
/// If the listener cannot be used.
pub async fn serve(publisher: Publisher, listener: Arc<TcpListener>) -> Handled {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let api = stock_server::StockServer::new(Api(publisher));
    Ok(Server::builder().serve_with_incoming(api, incoming).await?)
}

struct Api(Publisher);

#[tonic::async_trait]
impl stock_server::Stock for Api {
    async fn restock(&self, request: Request<RestockRequest>) -> Answer {
        let RestockRequest { delivery_id, item, count } = request.into_inner();
        if item.is_empty() || count == 0 {
            return Err(Status::invalid_argument("a delivery needs an item and a count"));
        }
        let event = ItemRestocked { item, count }.with_id(delivery_id);
        match self.0.ask(Stock::NAME, &event, 5.secs()).await {
            Ok(count) => Ok(Response::new(Level { count })),
            Err(AskError::Publish(error)) if error.retry() == RetryClass::Never => {
                Err(Status::invalid_argument(error.to_string()))
            }
            // Clients repeat a call with this status. That is safe, because the event has an id.
            Err(
                error @ (AskError::Publish(_)
                | AskError::Timeout { .. }
                | AskError::NotSubscribed { .. }),
            ) => Err(Status::unavailable(error.to_string())),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }

    async fn get_level(&self, request: Request<GetLevelRequest>) -> Answer {
        match self.0.state::<Stock>(request.into_inner().item).await {
            Ok(Some(item)) => Ok(Response::new(Level { count: item.level() })),
            Ok(None) => Err(Status::not_found("there is no such item")),
            Err(error @ StateError::Read { .. }) => Err(Status::unavailable(error.to_string())),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}
