//! The payments, with one key for each order. Only this service calls another system.

use std::io;

use tidings::prelude::*;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::events::{
    CustomerCharged, InvoiceIssued, PaymentEnded, ReservationEnded, SellerOrderChanged,
    SellerOrderClosed, Status, by_seller, total_cents,
};

/// The payment of one order.
#[derive(Serialize, Deserialize, Debug, Default)]
pub struct Payment {
    pub cents: u64,
    pub is_paid: bool,
    /// It is always 1. The driver checks that, to find an invoice that was handled twice.
    pub n_invoices: u32,
}

/// The service that charges cards.
#[derive(Debug)]
pub struct Payments {
    /// The host and port of the bank. Without a bank, only the card `good` pays.
    pub bank: Option<String>,
}

impl Service for Payments {
    const NAME: &'static str = "payments";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.workers(64).on(Self::invoiced.timeout(10.secs()))
    }
}

impl Stateful for Payments {
    type State = Payment;
}

impl Payments {
    async fn invoiced(
        &mut self,
        payment: &mut Payment,
        invoice: InvoiceIssued,
        cx: &mut Cx,
    ) -> Handled {
        let is_paid = self.call_bank("authorize", cx.event_id(), &invoice).await.unavailable()?
            && self.call_bank("capture", cx.event_id(), &invoice).await.unavailable()?;
        payment.cents = total_cents(&invoice.lines);
        payment.is_paid = is_paid;
        payment.n_invoices += 1;
        announce(invoice, is_paid, cx);
        Ok(())
    }

    /// Returns whether the bank agrees. It recognizes a repeated call by the id of the event.
    async fn call_bank(&self, step: &str, id: &str, invoice: &InvoiceIssued) -> io::Result<bool> {
        let InvoiceIssued { order, card, lines, .. } = invoice;
        let Some(bank) = &self.bank else { return Ok(card == "good") };
        let call =
            format!("{step} {id} {order} {} {}\n", total_cents(lines), card.escape_default());
        let mut stream = TcpStream::connect(bank).await?;
        stream.write_all(call.as_bytes()).await?;
        let answer = BufReader::new(stream).lines().next_line().await?;
        Ok(answer.ok_or(io::ErrorKind::UnexpectedEof)? == "yes")
    }
}

/// Emits one event for each key that a payment concerns. All of them are stored in one commit.
fn announce(invoice: InvoiceIssued, is_paid: bool, cx: &mut Cx) {
    let InvoiceIssued { order, customer, lines, .. } = invoice;
    for line in &lines {
        cx.emit(ReservationEnded { sku: line.sku.clone(), units: line.units, is_sold: is_paid });
    }
    for (seller, lines) in by_seller(&lines) {
        let order = order.clone();
        if is_paid {
            cx.emit(SellerOrderChanged { seller, order, status: Status::Paid, lines });
        } else {
            let cents = total_cents(&lines);
            cx.emit(SellerOrderClosed { seller, order, cents, is_delivered: false });
        }
    }
    cx.emit(CustomerCharged { customer, is_paid });
    cx.emit(PaymentEnded { order, customer, lines, is_paid });
}
