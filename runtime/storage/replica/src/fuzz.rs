//! Entry point for the fuzz targets, only with the feature `fuzz`.

use bytes::Bytes;

use crate::stall_wire::Notice;
use crate::wipe_reports::WipeReport;
use crate::{recovery_wire, repair_wire, snapshot_wire, wire};

/// Decodes a message of a peer. If it is valid, it must survive encoding.
pub fn wire(bytes: Bytes) {
    if snapshot_wire::is_snapshot_message(&bytes) {
        let Ok(message) = snapshot_wire::decode(bytes) else { return };
        assert_eq!(snapshot_wire::decode(snapshot_wire::encode(&message)), Ok(message));
        return;
    }
    if recovery_wire::is_recovery_message(&bytes) {
        let Ok(message) = recovery_wire::decode(bytes) else { return };
        assert_eq!(recovery_wire::decode(recovery_wire::encode(&message)), Ok(message));
        return;
    }
    if repair_wire::is_repair_message(&bytes) {
        let Ok(message) = repair_wire::decode(bytes) else { return };
        assert_eq!(repair_wire::decode(repair_wire::encode(&message)), Ok(message));
        return;
    }
    if Notice::is_notice(&bytes) {
        let Ok(notice) = Notice::decode(bytes) else { return };
        assert_eq!(Notice::decode(notice.encode()), Ok(notice));
        return;
    }
    if WipeReport::is_report(&bytes) {
        let Ok(report) = WipeReport::decode(bytes) else { return };
        assert_eq!(WipeReport::decode(report.encode()), Ok(report));
        return;
    }
    let Ok((message, lineage)) = wire::decode(bytes) else { return };
    let sent = wire::encode(&message, &lineage).expect("a message that was decoded can be encoded");
    assert_eq!(wire::decode(sent), Ok((message, lineage)));
}
