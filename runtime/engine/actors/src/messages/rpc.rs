//! Typed RPCs between nodes, instances and cells.
//!
//! Each request type implements [`Rpc`], which fixes its reply type for both the caller and the receiver. Only encoding
//! and decoding are generic: transports carry an [`RpcRequest`] and return bytes.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidings_types::codec::{self, DecodeError};

/// A request to another process. Implement it with [`rpc!`].
pub trait Rpc: Serialize + DeserializeOwned + Sync {
    /// Identifies the RPC on the wire, so it must be unique.
    const NAME: &str;
    type Reply: Serialize + DeserializeOwned + Send;
    type Codec: Codec;

    fn to_request(&self) -> RpcRequest {
        RpcRequest { name: Self::NAME.to_owned(), body: Self::Codec::encode(self) }
    }

    fn encode_reply(reply: &Self::Reply) -> Bytes {
        Self::Codec::encode(reply)
    }

    /// # Errors
    /// If the bytes are not a reply to this RPC.
    fn decode_reply(bytes: &[u8]) -> Result<Self::Reply, DecodeError> {
        Self::Codec::decode(bytes)
    }
}

/// Implements [`Rpc`]: `rpc!(Request, "name", Reply)`. The codec is [`Json`] unless a fourth argument says [`Binary`].
#[macro_export]
macro_rules! rpc {
    ($request:ty, $name:literal, $reply:ty) => {
        $crate::rpc!($request, $name, $reply, Json);
    };
    ($request:ty, $name:literal, $reply:ty, $codec:ident) => {
        impl $crate::messages::rpc::Rpc for $request {
            const NAME: &str = $name;
            type Reply = $reply;
            type Codec = $crate::messages::rpc::$codec;
        }
    };
}
pub use rpc;

/// An encoded [`Rpc`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RpcRequest {
    pub name: String,
    pub body: Bytes,
}

impl RpcRequest {
    /// Decodes the request if it is a well-formed `R`. A receiver tries each RPC that it serves, and declines the rest.
    pub fn parse<R: Rpc>(&self) -> Option<(R, ReplyEncoder<R>)> {
        if self.name != R::NAME {
            return None;
        }
        Some((R::Codec::decode(&self.body).ok()?, ReplyEncoder(PhantomData)))
    }
}

/// Accepts only the reply type of the request that it came with.
#[derive(Debug)]
pub struct ReplyEncoder<R>(PhantomData<fn() -> R>);

impl<R: Rpc> ReplyEncoder<R> {
    pub fn encode(self, reply: &R::Reply) -> Bytes {
        R::encode_reply(reply)
    }
}

/// The wire format of a request and its reply.
pub trait Codec {
    fn encode<T: Serialize>(value: &T) -> Bytes;

    /// # Errors
    /// If the bytes are not a `T`.
    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError>;
}

/// Lets later versions add fields.
#[derive(Debug)]
pub struct Json;

impl Codec for Json {
    fn encode<T: Serialize>(value: &T) -> Bytes {
        serde_json::to_vec(value).expect("RPCs are plain data").into()
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
        serde_json::from_slice(bytes).map_err(|it| DecodeError::Codec { reason: it.to_string() })
    }
}

/// For RPCs that carry keys or payloads.
#[derive(Debug)]
pub struct Binary;

impl Codec for Binary {
    fn encode<T: Serialize>(value: &T) -> Bytes {
        codec::encode(value).into()
    }

    fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
        codec::decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Double(u8);
    rpc!(Double, "double", u16);

    #[derive(Serialize, Deserialize)]
    struct Halve(u8);
    rpc!(Halve, "halve", u8);

    #[test]
    fn a_request_parses_only_as_its_own_rpc() {
        let mut request = Double(200).to_request();
        assert!(request.parse::<Halve>().is_none(), "the same body under another name");
        let (Double(n), reply) = request.parse().unwrap();
        assert_eq!(Double::decode_reply(&reply.encode(&(u16::from(n) * 2))), Ok(400));
        request.body = Bytes::from_static(b"{");
        assert!(request.parse::<Double>().is_none());
    }
}
