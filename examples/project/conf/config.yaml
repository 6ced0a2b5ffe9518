data: data/ratings.csv
checkpoint: checkpoints/last.safetensors
width: 16
lr: 0.001
batch_size: 256
steps: 30000
