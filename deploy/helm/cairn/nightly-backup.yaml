# Helm values: nightly backups of every volume and of the metadata. See docs/operating/backup.md.
backup:
  targets:
    - name: offsite
      url: s3://my-bucket/cairn
      region: eu-central-1
      credentialsSecret: offsite-credentials
      keySecret: offsite-key
  policies:
    - name: nightly
      schedule: "30 2 * * *"
      timeZone: Europe/Berlin
      allVolumes: true
      metadata: true
      target: offsite
      keep: {daily: 7, weekly: 4, monthly: 6}
