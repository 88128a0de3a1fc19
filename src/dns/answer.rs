//! Builds the response to one DNS query. The response is a pure function of the query bytes, the
//! zone and the current routes.

use hickory_proto::op::{
    Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::rdata::{NS, SOA};
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

use crate::records::{address_records, endpoints, instance_records, srv_records};
use crate::zone::{QueriedName, QueriedRole, ServiceQuery, Zone, dns_label};
use crate::{RouteSource, ServiceLookup};

/// Maximum size of a UDP response, in bytes. This size avoids fragmentation on common networks, and
/// limits amplification attacks with a spoofed source address. Larger responses are available over
/// TCP.
pub const MAX_UDP_ANSWER: u16 = 1232;
/// UDP response size in bytes that every client accepts, even if its query advertises no size (RFC
/// 1035).
const MIN_UDP_ANSWER: u16 = 512;
/// The length field over TCP has 16 bits.
const MAX_TCP_ANSWER: u16 = u16::MAX;
/// First of the record types, up to [`LAST_META`], that occur only in queries, such as zone
/// transfers and ANY. The server refuses these types.
const FIRST_META: u16 = 128;
const LAST_META: u16 = 255;

// SOA timers for secondary name servers. They have no effect, because zone transfers are refused.
const REFRESH_S: i32 = 60;
const RETRY_S: i32 = 10;
const EXPIRE_S: i32 = 3_600;

/// The transport protocol on which a DNS query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsTransport {
    Udp,
    Tcp,
}

/// How the server handled a DNS query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryOutcome {
    /// The response contains at least one record.
    Answered,
    /// The name exists but has no records of the requested type, for example because the service
    /// has no primary.
    NoData,
    /// There is no such name.
    NoName,
    /// This coordinator has no current routing data, but another coordinator may have (SERVFAIL).
    NotHere,
    /// The query was for another zone or class, for a zone transfer, or for type ANY.
    Refused,
    /// The message cannot be parsed, or does not contain exactly one question.
    Malformed,
    /// The message has an opcode other than QUERY.
    NotImplemented,
    /// The query uses an EDNS version above 0.
    BadVersion,
    /// No response is sent, because the message has no valid header or is itself a response.
    Dropped,
}

impl QueryOutcome {
    fn code(self) -> ResponseCode {
        match self {
            Self::Answered | Self::NoData | Self::Dropped => ResponseCode::NoError,
            Self::NoName => ResponseCode::NXDomain,
            Self::NotHere => ResponseCode::ServFail,
            Self::Refused => ResponseCode::Refused,
            Self::Malformed => ResponseCode::FormErr,
            Self::NotImplemented => ResponseCode::NotImp,
            Self::BadVersion => ResponseCode::BADVERS,
        }
    }
}

/// Handles one DNS message. Returns the encoded response (`None` if the message is dropped) and the
/// outcome.
pub fn answer_query<S: RouteSource>(
    zone: &Zone,
    source: &S,
    message: &[u8],
    over: DnsTransport,
) -> (Option<Vec<u8>>, QueryOutcome) {
    // Parse only the header first, so that an unsupported opcode can be rejected without decoding
    // the body.
    let Ok(header) = Header::read(&mut BinDecoder::new(message)) else {
        return (None, QueryOutcome::Dropped);
    };
    if header.message_type == MessageType::Response {
        return (None, QueryOutcome::Dropped);
    }
    let mut reply = reply_to(&header);
    if header.op_code != OpCode::Query {
        return encode_reply(reply, QueryOutcome::NotImplemented, MIN_UDP_ANSWER);
    }
    // Check the count before decoding, because the decoder allocates memory for as many questions
    // as the header claims.
    if header.counts.queries != 1 {
        return encode_reply(reply, QueryOutcome::Malformed, MIN_UDP_ANSWER);
    }
    let Ok(message) = Message::from_vec(message) else {
        return encode_reply(reply, QueryOutcome::Malformed, MIN_UDP_ANSWER);
    };
    let [question] = &message.queries[..] else {
        return encode_reply(reply, QueryOutcome::Malformed, MIN_UDP_ANSWER);
    };
    reply.add_query(question.clone());
    let limit = match over {
        DnsTransport::Udp => message.max_payload().clamp(MIN_UDP_ANSWER, MAX_UDP_ANSWER),
        DnsTransport::Tcp => MAX_TCP_ANSWER,
    };
    if let Some(asked) = &message.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_ANSWER).set_dnssec_ok(asked.flags().dnssec_ok);
        reply.set_edns(edns);
        if asked.version() > 0 {
            return encode_reply(reply, QueryOutcome::BadVersion, limit);
        }
    }
    let outcome = fill_reply(zone, source, question, &mut reply);
    encode_reply(reply, outcome, limit)
}

fn reply_to(header: &Header) -> Message {
    let mut reply = Message::response(header.id, header.op_code);
    reply.metadata = Metadata::response_from_request(&header.metadata);
    // RFC 4035 3.1.6: an authoritative server clears this bit.
    reply.metadata.checking_disabled = false;
    reply
}

/// Encodes `reply` within `limit` bytes. If it is too long, the additional records are dropped
/// first, because they only save a second query. If it is still too long, it is truncated so that
/// the client retries over TCP.
fn encode_reply(
    mut reply: Message,
    outcome: QueryOutcome,
    limit: u16,
) -> (Option<Vec<u8>>, QueryOutcome) {
    reply.metadata.response_code = outcome.code();
    let fits = |bytes: &Vec<u8>| bytes.len() <= usize::from(limit);
    let mut bytes = reply.to_vec();
    if !bytes.as_ref().is_ok_and(fits) {
        reply.additionals.clear();
        bytes = reply.to_vec();
    }
    if !bytes.as_ref().is_ok_and(fits) {
        bytes = reply.truncate().to_vec();
    }
    match bytes {
        Ok(bytes) => (Some(bytes), outcome),
        Err(_) => (None, QueryOutcome::Dropped),
    }
}

/// Adds the records that `question` requests to `reply`.
fn fill_reply<S: RouteSource>(
    zone: &Zone,
    source: &S,
    question: &Query,
    reply: &mut Message,
) -> QueryOutcome {
    let record_type = question.query_type();
    let is_meta = (FIRST_META..=LAST_META).contains(&u16::from(record_type));
    if question.query_class() != DNSClass::IN || is_meta || !zone.contains(question.name()) {
        return QueryOutcome::Refused;
    }
    if record_type == RecordType::OPT {
        return QueryOutcome::Malformed;
    }
    let found = look_up_records(zone, source, question, reply.id, record_type);
    let outcome = match &found {
        DnsLookup::Rows { answers, .. } if answers.is_empty() => QueryOutcome::NoData,
        DnsLookup::Rows { .. } => QueryOutcome::Answered,
        DnsLookup::NoName => QueryOutcome::NoName,
        DnsLookup::NotHere => return QueryOutcome::NotHere,
    };
    reply.metadata.authoritative = true;
    match found {
        DnsLookup::Rows { answers, additionals } if outcome == QueryOutcome::Answered => {
            reply.answers = answers;
            reply.additionals = additionals;
        }
        // The SOA record limits how long resolvers may cache a negative answer (RFC 2308).
        _ => reply.authorities = vec![soa(zone, source)],
    }
    outcome
}

enum DnsLookup {
    /// The name exists. `answers` holds its records of the requested type, and may be empty.
    Rows {
        answers: Vec<Record>,
        additionals: Vec<Record>,
    },
    NoName,
    NotHere,
}

impl DnsLookup {
    const NO_DATA: Self = Self::Rows { answers: Vec::new(), additionals: Vec::new() };

    fn answers(answers: Vec<Record>) -> Self {
        Self::Rows { answers, additionals: Vec::new() }
    }
}

fn look_up_records<S: RouteSource>(
    zone: &Zone,
    source: &S,
    question: &Query,
    rotation: u16,
    record_type: RecordType,
) -> DnsLookup {
    let name = question.name();
    let (service, part) = match zone.classify(name) {
        QueriedName::Apex => return apex_records(zone, source, record_type),
        QueriedName::Server => return name_server_records(zone, record_type),
        QueriedName::Nothing => return DnsLookup::NoName,
        QueriedName::Of { service, part } => (service, part),
    };
    let routes = match source.find(&service) {
        ServiceLookup::Routes(routes) => routes,
        ServiceLookup::Nothing => return DnsLookup::NoName,
        ServiceLookup::NotHere => return DnsLookup::NotHere,
    };
    // This coordinator does not know the state of the standbys, but another coordinator may.
    let is_reads = matches!(
        part,
        ServiceQuery::Role(QueriedRole::Replicas) | ServiceQuery::Ports(QueriedRole::Replicas)
    );
    if is_reads && routes.reads_unknown {
        return DnsLookup::NotHere;
    }
    match part {
        ServiceQuery::Between => DnsLookup::NO_DATA,
        ServiceQuery::Role(role) => {
            let tiers = endpoints(&routes, role, &source.client_locality(), rotation);
            DnsLookup::answers(address_records(zone, name, record_type, &tiers))
        }
        ServiceQuery::Ports(_) if record_type != RecordType::SRV => DnsLookup::NO_DATA,
        ServiceQuery::Ports(role) => {
            let tiers = endpoints(&routes, role, &source.client_locality(), rotation);
            let (answers, additionals) = srv_records(zone, name, &routes, &tiers);
            DnsLookup::Rows { answers, additionals }
        }
        ServiceQuery::Instance(instance) => {
            let is_it = |own: &str| dns_label(own).is_some_and(|own| own == instance);
            match routes.all.iter().find(|one| is_it(one.instance.as_str())) {
                Some(one) => DnsLookup::answers(instance_records(zone, name, record_type, one)),
                None => DnsLookup::NoName,
            }
        }
        ServiceQuery::Unknown => DnsLookup::NoName,
    }
}

fn apex_records<S: RouteSource>(zone: &Zone, source: &S, record_type: RecordType) -> DnsLookup {
    match record_type {
        RecordType::SOA => DnsLookup::answers(vec![soa(zone, source)]),
        RecordType::NS => {
            let data = |name: &_| RData::NS(NS(Clone::clone(name)));
            let record = |data| Record::from_rdata(zone.origin.clone(), zone.ttl, data);
            let answers = zone.servers.iter().map(data).map(record).collect();
            DnsLookup::Rows { answers, additionals: own_address_records(zone) }
        }
        _ => DnsLookup::NO_DATA,
    }
}

fn name_server_records(zone: &Zone, record_type: RecordType) -> DnsLookup {
    let mut own = own_address_records(zone);
    own.retain(|record| record.record_type() == record_type);
    DnsLookup::answers(own)
}

/// Returns this name server's own address record. The result is empty if other name servers are
/// configured for the zone, or if this server listens on all addresses.
fn own_address_records(zone: &Zone) -> Vec<Record> {
    let name = zone.servers.first();
    let own = zone.own_address.zip(name);
    own.map(|(ip, name)| Record::from_rdata(name.clone(), zone.ttl, RData::from(ip)))
        .into_iter()
        .collect()
}

fn soa<S: RouteSource>(zone: &Zone, source: &S) -> Record {
    let first = zone.servers.first().unwrap_or(&zone.origin).clone();
    let person = zone.origin.prepend_label("hostmaster").unwrap_or_else(|_| zone.origin.clone());
    let serial = source.serial();
    let data = SOA::new(first, person, serial, REFRESH_S, RETRY_S, EXPIRE_S, zone.ttl);
    Record::from_rdata(zone.origin.clone(), zone.ttl, RData::SOA(data))
}
