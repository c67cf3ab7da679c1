//! Services that emit events to the topic that they read.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "pages", type = "page.scanned.v1", key = number)]
struct PageScanned {
    number: u64,
    text: String,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "pages", type = "page.indexed.v1", key = number)]
struct PageIndexed {
    number: u64,
}

#[derive(Event, Serialize, Deserialize, Clone, Debug)]
#[event(topic = "pages", type = "page.copied.v1", key = number)]
struct PageCopied {
    number: u64,
    text: String,
}

/// Emits two tiny events for each page, one of them for later.
pub(crate) struct Indexer;

impl Service for Indexer {
    const NAME: &'static str = "indexer";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::scanned)
    }
}

impl Indexer {
    async fn scanned(&mut self, page: PageScanned, cx: &mut Cx) -> Handled {
        cx.emit(PageIndexed { number: page.number });
        cx.emit_in(60.mins(), PageIndexed { number: page.number });
        Ok(())
    }
}

/// Copies each page, and each copy, without end. It has a single attempt for each event.
pub(crate) struct Copier;

impl Service for Copier {
    const NAME: &'static str = "copier";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        let retry = Retry::exponential(10.millis()..=50.millis()).attempts(1);
        plan.on(Self::scanned).on(Self::copied.retry(retry)).workers(1)
    }
}

impl Copier {
    async fn scanned(&mut self, page: PageScanned, cx: &mut Cx) -> Handled {
        cx.emit(PageCopied { number: page.number, text: page.text });
        Ok(())
    }

    async fn copied(&mut self, copy: PageCopied, cx: &mut Cx) -> Handled {
        cx.emit(copy);
        Ok(())
    }
}
