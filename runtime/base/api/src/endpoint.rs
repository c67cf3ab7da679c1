//! The parts of a row in the route table, and the code that each row becomes.

/// The callers that may use a route. The token of the nodes and the role `admin` may use all routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Everybody, without a token.
    Public,
    /// Any valid credential.
    Credential,
    /// A credential that may publish to the `{topic}`.
    Publisher,
    /// A credential that names the `{service}`, or whoever may look at the cluster.
    Member,
    /// A credential that names the `{service}`, or the role `reader`.
    KeyReader,
    /// A credential that names the `{service}`, and may read all topics of that service.
    Consumer,
    /// Every role but `service`.
    Metrics,
    /// The roles `viewer`, `reader` and `team`. The data that the caller may not read are redacted.
    Viewer,
    /// The role `reader`, or a team that owns or consumes the `{topic}`.
    TopicReader,
    /// The role `reader`, or a team that is a [`Consumer`](Self::Consumer).
    ServiceReader,
    /// A team that owns the `{topic}`.
    TopicOwner,
    /// A team that is a [`Consumer`](Self::Consumer).
    ServiceOwner,
    /// Only administrators.
    Admin,
}

/// A route as a type, whose fields are the parameters of its path.
pub trait Endpoint {
    /// The type of the query, or `()` if the route takes no query.
    type Query;
    /// The type of the response, or `()` if the response is not JSON.
    type Response;

    /// Builds the endpoint from the parameters of its path. `find` returns the decoded parameter with a name.
    fn from_params(find: &mut dyn FnMut(&str) -> String) -> Self;
}

/// Says that the body of a route is a `B`. It is no associated type, because a body can borrow.
pub trait HasBody<B> {}

/// Makes each row a variant of `Route`, an [`Endpoint`] of the same name, and an operation of OpenAPI.
macro_rules! routes {
    ($($tag:literal {$(
        $(#[doc = $doc:literal])+
        $name:ident($($param:ident),*) = $method:ident $path:literal for $permission:ident
        $(, query $query:ty)? $(, body $body:ty)?
        => $($status:literal)|+ $(, json $response:ty)? $(, raw $media_type:expr)?;
    )*})*) => {
        /// A route as a value.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Route {
            $($($name,)*)*
        }

        impl Route {
            /// All routes, in the order of the table.
            pub const ALL: &[Self] = &[$($(Self::$name,)*)*];

            pub const fn method(self) -> Method {
                match self { $($(Self::$name => Method::$method,)*)* }
            }

            /// The path, with parameters in braces.
            pub const fn pattern(self) -> &'static str {
                match self { $($(Self::$name => $path,)*)* }
            }

            pub const fn permission(self) -> Permission {
                match self { $($(Self::$name => Permission::$permission,)*)* }
            }

            pub const fn has_query(self) -> bool {
                match self { $($(Self::$name => !stringify!($($query)?).is_empty(),)*)* }
            }
        }

        $($(
            $(#[doc = $doc])+
            #[doc = concat!("\n`", stringify!($method), " ", $path, "`")]
            #[derive(Debug)]
            pub struct $name {
                $(pub $param: String,)*
            }

            impl $name {
                /// The path with these parameters, percent-encoded.
                pub fn path($($param: &str),*) -> String {
                    format!($path, $($param = segment($param)),*)
                }

                /// Encodes a request. It is inlined, so that programs without a client do not compile it.
                #[inline]
                pub fn request(
                    $($param: &str,)* $(query: &$query,)? $(body: &$body)?
                ) -> Request<<Self as Endpoint>::Response> {
                    Request::new(Method::$method, Self::path($($param),*))
                        .of_read_route(Route::$name.is_read())
                        $(.with_query(query as &$query))?
                        $(.with_json(body as &$body))?
                }
            }

            #[allow(unused_parens, reason = "they are `()` if the row names no type")]
            impl Endpoint for $name {
                type Query = ($($query)?);
                type Response = ($($response)?);

                fn from_params(_find: &mut dyn FnMut(&str) -> String) -> Self {
                    Self { $($param: _find(stringify!($param).trim_start_matches("r#")),)* }
                }
            }

            $(impl HasBody<$body> for $name {})?
        )*)*

        /// The description of all routes below `/v1` in OpenAPI 3.1, as JSON.
        #[cfg(feature = "openapi")]
        pub fn openapi() -> String {
            let mut document = $crate::openapi::Document::new();
            $($(if Route::$name.is_versioned() {
                document.operation(Method::$method, $path, $tag, stringify!($name), concat!($($doc),+));
                $(document.query::<$query>();)?
                $(document.body::<$body>();)?
                document.success(&[$($status),+]);
                $(
                    #[derive(serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
                    struct Response($response);
                    let schema = document.response::<Response>();
                    document.content(JSON, &schema);
                )?
                $(document.content($media_type, &serde_json::json!({"type": "string"}));)?
            })*)*
            document.finish()
        }
    };
}

pub(crate) use routes;
