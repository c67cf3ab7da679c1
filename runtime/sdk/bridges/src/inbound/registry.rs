//! The client of a schema registry, as far as this program was built with one.

#[cfg(feature = "registry")]
pub(super) use with_client::{Registry, open};
#[cfg(not(feature = "registry"))]
pub(super) use without_client::{Registry, open};

#[cfg(feature = "registry")]
mod with_client {
    use std::path::Path;

    use tidings_config::config::{RegistryConfig, Secret};
    pub(crate) use tidings_registry::Registry;
    use tidings_registry::{Credentials, Options, Settings};

    /// Reads the files that the settings name. It sends no request.
    pub(crate) fn open(
        config: &RegistryConfig,
        topic: Option<&str>,
        options: Options,
    ) -> Result<Registry, String> {
        let mut settings = Settings::new(config.url.as_str());
        settings.topic = topic.map(str::to_owned);
        settings.options = options;
        settings.ca_pem = read("ca_file", &config.ca_file)?.map(String::into_bytes);
        if !config.user.is_empty() {
            let file = &config.password_file;
            let password = if file.as_os_str().is_empty() {
                config.password.clone()
            } else {
                Secret::read(file)
                    .map_err(|why| format!("registry.password_file: {}: {why}", file.display()))?
            };
            let user = config.user.clone();
            let password = password.expose().to_owned();
            settings.credentials = Some(Credentials::Basic { user, password });
        } else if !config.token.is_empty() {
            settings.credentials =
                Some(Credentials::Bearer { token: config.token.expose().to_owned() });
        }
        Registry::new(settings).map_err(|error| format!("the `registry` table is invalid: {error}"))
    }

    fn read(setting: &str, file: &Path) -> Result<Option<String>, String> {
        let text = (!file.as_os_str().is_empty())
            .then(|| tidings_config::text_file::read(file))
            .transpose();
        text.map_err(|error| format!("registry.{setting}: {}: {error}", file.display()))
    }
}

#[cfg(not(feature = "registry"))]
mod without_client {
    use std::convert::Infallible;

    use tidings_config::config::RegistryConfig;
    use tidings_registry::{Decoded, Error, Framed, Options};

    #[allow(dead_code, reason = "it cannot be opened")]
    pub(crate) struct Registry(Infallible);

    impl Registry {
        pub(crate) async fn decode(&self, _: Framed<'_>) -> Result<Decoded, Error> {
            match self.0 {}
        }

        pub(crate) async fn decode_key(&self, _: Framed<'_>) -> Result<Decoded, Error> {
            match self.0 {}
        }
    }

    pub(crate) fn open(
        _: &RegistryConfig,
        _: Option<&str>,
        _: Options,
    ) -> Result<Registry, String> {
        Err("this program was built without the feature \"registry\"".to_owned())
    }
}
