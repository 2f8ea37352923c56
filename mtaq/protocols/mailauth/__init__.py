"""SPF, DKIM, DMARC, ARC and Authentication-Results, implemented without I/O."""
