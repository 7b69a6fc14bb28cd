//! Baselines: the cost of equivalent traffic between plain sockets without a cluster, which is a lower bound
//! for the machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix::prelude::*;
use cpu_time::ProcessTime;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::messages::{Mode, Placement, micros};
use super::{Error, Options, round};

/// The datagram size in bytes, roughly that of a ping or an ack.
const DATAGRAM: usize = 32;

/// Exchanges as many datagrams as the failure detectors of an idle cluster, on the same number of threads.
/// Once per probe interval, each socket sends a datagram to another socket, which replies.
pub(crate) async fn udp(options: &Options) -> Result<Value, Error> {
    let threads = if options.arbiters == 0 { options.nodes } else { options.arbiters };
    let arbiters: Vec<_> = (0..threads).map(|_| Arbiter::new()).collect();
    let sockets: Vec<_> =
        (0..options.nodes).map(|_| std::net::UdpSocket::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let addrs: Arc<[SocketAddr]> =
        sockets.iter().map(std::net::UdpSocket::local_addr).collect::<Result<_, _>>()?;
    let (sent, interval) = (Arc::new(AtomicU64::new(0)), options.config.probe_interval);
    for (i, socket) in sockets.into_iter().enumerate() {
        socket.set_nonblocking(true)?;
        let (addrs, sent) = (addrs.clone(), sent.clone());
        arbiters[i % threads].spawn(async move {
            let Ok(socket) = UdpSocket::from_std(socket) else { return };
            let phase = interval.mul_f64(i as f64 / addrs.len() as f64);
            let mut ticks = actix::clock::interval_at(actix::clock::Instant::now() + phase, interval);
            let (mut round, mut buf) = (0, [0; DATAGRAM]);
            loop {
                let (to, asks) = tokio::select! {
                    _ = ticks.tick() => {
                        round = (round + 1) % (addrs.len() - 1);
                        (addrs[(i + 1 + round) % addrs.len()], true)
                    }
                    got = socket.recv_from(&mut buf) => match got {
                        Ok((_, from)) if buf[0] == 1 => (from, false),
                        _ => continue,
                    },
                };
                buf[0] = asks.into();
                if socket.try_send_to(&buf, to).is_ok() {
                    sent.fetch_add(1, Relaxed);
                }
            }
        });
    }
    actix::clock::sleep(2 * interval).await;
    let (before, start, cpu) = (sent.load(Relaxed), Instant::now(), ProcessTime::now());
    actix::clock::sleep(Duration::from_secs(options.seconds)).await;
    let (cpu, after) = (cpu.elapsed(), sent.load(Relaxed));
    let node_seconds = options.nodes as f64 * start.elapsed().as_secs_f64();
    let packets = (after - before) as f64 / node_seconds;
    for arbiter in &arbiters {
        arbiter.stop();
    }
    Ok(json!({
        "workload": "bare_udp",
        "nodes": options.nodes,
        "arbiters": options.arbiters,
        "ok": packets * interval.as_secs_f64() > 1.9,
        "cpu_ms_per_node_s": round(cpu.as_secs_f64() * 1000.0 / node_seconds),
        "packets_per_node_s": round(packets),
    }))
}

/// Measures round trips over plain TCP between the threads that a workload uses. Each round trip goes from
/// the caller's thread to the sender's thread, over loopback to the receiver's thread, and back. An
/// acknowledged message takes the same path.
pub(crate) async fn tcp(options: &Options) -> Result<Value, Error> {
    let arbiters = [Arbiter::new(), Arbiter::new()];
    let [sender, receiver] = options.placement.nodes(&arbiters);
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let (at, size) = (listener.local_addr()?, options.size.max(1));
    listener.set_nonblocking(true)?;
    receiver.spawn(async move {
        let Ok(listener) = TcpListener::from_std(listener) else { return };
        let Ok((mut stream, _)) = listener.accept().await else { return };
        let _ = stream.set_nodelay(true);
        let mut buf = vec![0; size];
        while stream.read_exact(&mut buf).await.is_ok() && stream.write_all(&buf).await.is_ok() {}
    });
    let count = Mode::Serial.count(options.count);
    // A request consists only of the channel for its reply.
    type Request = tokio::sync::oneshot::Sender<()>;
    let (throw, mut thrown) = tokio::sync::mpsc::unbounded_channel::<Request>();
    let play = async move {
        let Ok(mut stream) = TcpStream::connect(at).await else { return };
        let _ = stream.set_nodelay(true);
        let mut buf = vec![7; size];
        while let Some(home) = thrown.recv().await {
            if stream.write_all(&buf).await.is_err() || stream.read_exact(&mut buf).await.is_err() {
                return;
            }
            let _ = home.send(());
        }
    };
    let (told, times) = tokio::sync::oneshot::channel();
    let call = async move {
        let mut times = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let start = Instant::now();
            let (home, back) = tokio::sync::oneshot::channel();
            if throw.send(home).is_err() || back.await.is_err() {
                break;
            }
            times.push(u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX));
        }
        let _ = told.send(times);
    };
    sender.spawn(play);
    match options.placement {
        Placement::Apart => drop(std::thread::spawn(|| System::new().block_on(call))),
        _ => drop(sender.spawn(call)),
    }
    let mut times = times.await?;
    times.sort_unstable();
    Ok(json!({
        "workload": "bare_tcp",
        "size": size,
        "count": count,
        "placement": options.placement.name(),
        "ok": times.len() as u64 == count,
        "p50_us": micros(&times, 0.5),
        "p99_us": micros(&times, 0.99),
    }))
}
